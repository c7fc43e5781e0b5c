/*
 * The per-connection settings that the server's NBD handshake (handshake.ts) passes to the session
 * that then serves the client's requests (core/export/session.ts).
 */

import { REPLY_STYLE, type ReplyStyle } from './chunk.ts';

/** The context ID of the first selected dirty bitmap. Lower IDs belong to the fixed contexts. */
export const FIRST_BITMAP_ID = 3;

/** The settings of one connection. This is plain data, so that it can be sent to another thread. */
export interface NegotiatedOptions {
  readonly style: ReplyStyle;
  /**
   * Bitmask of the selected metadata contexts. Bit i stands for the context with ID i + 1, which is
   * the export's `contexts[i]` or, from FIRST_BITMAP_ID on, an entry of `bitmaps`.
   */
  readonly contexts: number;
  /** The checkpoint IDs of the selected dirty bitmaps. Absent if none is selected. */
  readonly bitmaps?: readonly string[] | undefined;
  /**
   * True if the handshake announced the export as read-only to this client. The restriction lasts
   * for the whole connection, even if the export later becomes writable.
   */
  readonly readOnly: boolean;
  /**
   * The maximum payload memory, in bytes, that the connection may hold across several requests. A
   * single request may exceed this limit. If absent, the connection is limited only to its share of
   * the server's free memory.
   */
  readonly maxHeldBytes?: number;
  /**
   * If the client is a mirror that opened the export for writing, the activation with which that
   * mirror identified itself (writer.ts). Absent for other clients.
   */
  readonly activation?: string;
  /** The ID with which that mirror can have this connection closed. */
  readonly sessionId?: string;
  /**
   * True if that mirror opened an export that belongs to another writer. The export was not
   * announced as read-only, because the mirror keeps the connection after a takeover, but writes
   * fail until then.
   */
  readonly needsTakeover?: boolean;
  /** True if the client is a peer that forwards the requests of its own clients (core/handover). */
  readonly isForwarder?: boolean;
}

/** The settings of a client that has selected an export without negotiating any other option. */
export const DEFAULT_NEGOTIATED: NegotiatedOptions = {
  style: REPLY_STYLE.SIMPLE,
  contexts: 0,
  readOnly: false,
};
