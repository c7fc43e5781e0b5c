/*
 * The interfaces through which the server's NBD handshake (handshake.ts) looks up exports and
 * checks a client's permissions. They keep the protocol code independent of devices and sockets.
 * Upper-case names such as GO and LIST are options of the NBD specification.
 *
 * WRITER is dmiod's own option. With it, a mirror that uses an export as a leg identifies itself as
 * a writer and presents a number, its writer epoch. One writer at a time owns an export, and a
 * takeover replaces that owner with a writer that has a higher epoch (writer.ts).
 */

import type { Owner, SessionIds, WriterRequest } from './writer.ts';

export interface NegotiableExport {
  readonly name: string;
  /** Human-readable text for LIST and INFO_DESCRIPTION. Empty if the export has no description. */
  readonly description: string;
  readonly sizeBytes: number;
  /** The flags for a client that has full access and has negotiated no extensions. */
  readonly transmissionFlags: number;
  /** The preferred size in INFO_BLOCK_SIZE. A power of two, at least 512. */
  readonly preferredBlockBytes: number;
  readonly isShuttingDown: boolean;
  /** Names of the export's fixed metadata contexts, at most two. An ID is the index plus 1. */
  readonly contexts: readonly string[];
  /** The dirty bitmaps that the export offers as further contexts, oldest first. */
  readonly bitmaps?: readonly DirtyBitmap[];
  /** For the export of a snapshot, the export of its device, whose access rules apply. */
  readonly parent?: NegotiableExport | undefined;
}

/** The blocks that have changed since one checkpoint (a snapshot or a bookmark). */
export interface DirtyBitmap {
  readonly id: string;
  /** Null if a client can select the bitmap only by its ID. */
  readonly name: string | null;
}

/**
 * The exports that clients can request. The contents may change between two options of a handshake.
 */
export interface ExportDirectory<E extends NegotiableExport> {
  /**
   * Returns the named export, or undefined if there is none. The empty name means the default
   * export.
   */
  find(name: string): E | undefined;
  list(): readonly E[];
  /** True while the whole server is shutting down. Options are then answered with ERR_SHUTDOWN. */
  readonly isShuttingDown: boolean;
}

/**
 * A client's access to an export, in ascending order. TLS_FIRST means that the client must start
 * TLS before it can get access.
 */
export const ACCESS = { NONE: 0, TLS_FIRST: 1, READ: 2, WRITE: 3 } as const;
export type Access = (typeof ACCESS)[keyof typeof ACCESS];

/**
 * The TLS state of a connection. OFF, SELECTIVE and FORCED are the specification's NOTLS,
 * SELECTIVETLS and FORCEDTLS modes. SECURED replaces SELECTIVE or FORCED once TLS is established.
 */
export const TLS_MODE = { OFF: 0, SELECTIVE: 1, FORCED: 2, SECURED: 3 } as const;
export type TlsMode = (typeof TLS_MODE)[keyof typeof TLS_MODE];

/** The permissions of one client, which the server derives from the client's identity. */
export interface ClientPolicy {
  readonly tls: TlsMode;
  getAccess(target: NegotiableExport): Access;
  /** Returns advice on how to admit the client, for a target to which it has no access. */
  explainDenial?(target: NegotiableExport): string | undefined;
  /**
   * Present if the server cannot accept this client at all. The handshake then refuses the client's
   * options with this message.
   */
  readonly rejectionReason?: string;
  /**
   * Called when the client is denied access to an export, so that the server can log the reason.
   */
  onDenied?(reason: string): void;
  /**
   * Decides whether a client that identified itself as a mirror (`writer`, see writer.ts) may open
   * the export. `mayWrite` is false if the client would get read-only access. If this method is
   * absent, the server does not support the WRITER option.
   */
  authorizeWriter?(
    target: NegotiableExport,
    writer: WriterRequest,
    mayWrite: boolean,
  ): WriterDecision;
  /** 16 hexadecimal digits by which a mirror recognizes this server (core/remote/known-server.ts). */
  readonly serverId?: string | undefined;
  /** Returns the IDs to announce to a mirror that has been admitted. */
  identifySession?(target: NegotiableExport): SessionIds;
  /** Returns true if the export is a block device of this host, to which a mirror gives a label. */
  isDisk?(target: NegotiableExport): boolean;
  /**
   * Returns true if a mirror owns the export or is taking it over, or if another client is the writer of an
   * exclusive device. The export is then read-only for clients that did not send WRITER.
   */
  isReserved?(target: NegotiableExport): boolean;
  /**
   * Returns true if options that concern the export must wait, because its device is starting. The
   * empty name stands for both the default export and the list of exports. `mayOpen` is true for
   * the options with which a client describes or opens the export.
   */
  isStarting?(exportName: string, mayOpen: boolean): boolean;
  /**
   * Returns the answer to the message in a HANDOVER option, or undefined if the answer is not ready.
   * The handshake then waits as for a starting device, and calls this method again. If this method
   * is absent, the client may not use the option. `name` need not be an existing export.
   */
  answerHandover?(name: string, message: Uint8Array): Uint8Array | undefined;
}

/**
 * The result of `authorizeWriter`.
 *
 * - 'admitted': the client may open the export. `owner` is the export's owner after this decision,
 *   which is the client itself if it has taken the export over, or null if no mirror has ever owned
 *   the export.
 * - 'not-yet': a change of the owner is in progress, so the client should retry.
 * - 'duplicate': another activation of the same writer is still connected.
 * - 'taken-over': another writer with the same or a higher epoch owns the export.
 * - 'fenced': the session that a `fence` request names has ended, and so have its requests.
 * - 'failed': the server could not carry out the takeover.
 */
export type WriterDecision =
  | { readonly kind: 'admitted'; readonly owner: Owner | null }
  | {
      readonly kind: 'not-yet' | 'duplicate' | 'taken-over' | 'failed' | 'fenced';
      readonly reason: string;
    };

export const ALLOW_ALL_POLICY: ClientPolicy = { tls: TLS_MODE.OFF, getAccess: () => ACCESS.WRITE };
