/**
 * Writer fencing: dmiod's extension of the NBD handshake that allows only one mirror at a time to
 * write to an export. README.md in this directory describes the messages.
 *
 * A mirror (RAID 1 device) can use another server's export as a leg. If a second host takes the
 * mirror over while the first host is still running, both could write to that leg. To prevent this,
 * a mirror identifies itself with the WRITER option before it opens the export. The server
 * remembers one writer as the export's owner, and no other client can write until that owner
 * releases the export or is replaced. Servers other than dmiod answer WRITER with ERR_UNSUP and
 * provide no fencing.
 *
 * Different writers are ordered by their number (the writer epoch). For example, host A owns an
 * export with number 1. Host B inspects the export to learn the owner, and then claims the export
 * with number 2. The server disconnects A, and refuses A when it reconnects with number 1.
 *
 * A writer keeps its ID and number when its daemon restarts, and so does a clone of the host. The
 * owner is therefore one activation (one start) of a writer. A new activation replaces the previous
 * one only if that one is no longer connected, and the previous one can then never reconnect.
 */
import { decodeUtf8, encodeUtf8 } from '../base/utf8.ts';
import { hasControlChars } from '../base/control-chars.ts';
import { U64_OVERFLOW, readU64, writeU64 } from './wire.ts';

/** The identity of a running mirror. */
export interface Writer {
  /**
   * 16 random hexadecimal digits that identify the mirror on one host. The ID is stored in the
   * state directory, and lasts from `dmio create` or `dmio assemble` until `dmio remove`.
   */
  readonly id: string;
  /** 16 random hexadecimal digits that are chosen again at every start of the mirror. */
  readonly activation: string;
  /**
   * The writer epoch. A takeover needs a higher number than the owner's, up to
   * `computeWriterLimit`.
   */
  readonly number: number;
  /** The host name, which is used only in messages. */
  readonly host: string;
}

/**
 * The purposes for which a writer connects. The index is the value on the wire.
 *
 * - `inspect`: to read the export and learn its owner.
 * - `check`: to learn whether a claim would succeed, without disturbing the owner.
 * - `claim`: to become the owner.
 * - `reconnect`: to add or replace a connection after a successful claim.
 * - `release`: to give up the export, which makes it writable for ordinary clients again.
 * - `fence`: to have the server close a lost connection. `activation` holds its session ID.
 */
const INTENTS = ['inspect', 'check', 'claim', 'reconnect', 'release', 'fence'] as const;

/** The content of INFO_SESSION. Each ID has 16 random hexadecimal digits. */
export interface SessionIds {
  /** Names this connection in a later `fence` request. No other client learns it. */
  readonly sessionId: string;
  /** The write verifier of the export, if it has one (core/remote/write-verifiers.ts). */
  readonly verifier?: string | undefined;
}

export interface WriterRequest extends Writer {
  readonly intent: (typeof INTENTS)[number];
}

/** The writer that claimed an export last. */
export interface StoredOwner extends Writer {
  /**
   * True if the writer has given up the export. The server still remembers the writer, so that
   * writers with a lower epoch stay fenced.
   */
  readonly isReleased: boolean;
  /** Set if the writer has connected as a host of `[peers]`. This is not part of the wire format. */
  readonly isPeer?: true | undefined;
}

export interface Owner extends StoredOwner {
  readonly isConnected: boolean;
}

export function isOwned<T extends StoredOwner>(
  owner: T | null | undefined,
): owner is T & { readonly isReleased: false } {
  return owner?.isReleased === false;
}

/**
 * Decides how a server treats a connecting writer. `owner` is the export's owner before this
 * decision, or null if the export has never had one.
 *
 * - 'takes-over': the candidate may become the owner. Before admitting the candidate, the server
 *   must store the new owner durably, disconnect all other clients that can write, and wait for
 *   their requests to complete.
 * - 'releases': the candidate owns the export and gives it up.
 * - 'proceeds': the owner does not change, because the candidate already is the owner, only
 *   inspects the export, or has nothing to release.
 * - 'duplicate': another activation of the same writer is still connected, so one of the two runs
 *   on a cloned host.
 * - 'refused': the export belongs to a newer writer or a newer activation.
 */
export function arbitrateWriter(
  owner: Owner | null,
  candidate: WriterRequest,
): 'takes-over' | 'releases' | 'proceeds' | 'duplicate' | 'refused' {
  const { intent } = candidate;
  if (intent === 'inspect' || intent === 'fence') return 'proceeds';
  const isSameWriter = candidate.id === owner?.id;
  const isSameActivation = isSameWriter && candidate.activation === owner.activation;
  const isDuplicate = isSameWriter && !isSameActivation && owner.isConnected;
  if (intent === 'release') {
    return isSameWriter && !isDuplicate && !owner.isReleased ? 'releases' : 'proceeds';
  }
  if (owner === null) return 'takes-over';
  if (isSameActivation) return owner.isReleased ? 'takes-over' : 'proceeds';
  if (isSameWriter) {
    if (intent === 'reconnect') return 'refused';
    return isDuplicate ? 'duplicate' : 'takes-over';
  }
  // A released epoch may be claimed again, so that a cluster manager can repeat a start.
  const mayReuseEpoch = owner.isReleased && intent !== 'reconnect';
  return candidate.number >= owner.number + (mayReuseEpoch ? 0 : 1) ? 'takes-over' : 'refused';
}

/**
 * Returns a copy of `writer` whose number is high enough to take over from each of `owners`. The
 * number is at least 1, never decreases, and is capped at 2^53 - 1. Null or undefined entries, and
 * entries for `writer` itself, are ignored.
 */
export function withHigherEpoch(
  writer: Writer,
  owners: readonly (Writer | null | undefined)[],
): Writer {
  const otherEpochs = owners.map((owner) => (owner?.id === writer.id ? 0 : (owner?.number ?? 0)));
  // Cap the new number at 2^53 - 1, because a faulty server can report the highest possible number.
  // The result then stays encodable, and the takeover fails with a refusal instead of an encoding
  // error.
  const next = Math.min(Math.max(0, ...otherEpochs) + 1, Number.MAX_SAFE_INTEGER);
  return { ...writer, number: Math.max(writer.number, next) };
}

/** Every server accepts numbers up to this one, whatever its clock says. */
const BASE_WRITER_LIMIT = 2 ** 52;
/**
 * How much the highest accepted writer number (`computeWriterLimit`) grows per millisecond. This is
 * faster than a server can process takeovers, so that clients cannot use up the numbers.
 */
const WRITER_LIMIT_GROWTH_PER_MS = 100;
/**
 * No server accepts a number this high. `computeWriterLimit` would reach it in the year 2683, but
 * Linux's clock ends in 2262.
 */
export const UNREACHABLE_WRITER_NUMBER = BASE_WRITER_LIMIT + 2 ** 51;

/**
 * Returns the highest number with which a client may take over an export at the wall-clock time
 * `nowMs`.
 *
 * Without a limit, one client could claim the highest possible number and leave none for later
 * takeovers. The limit must itself never block a takeover, so the owner's number plus 1 is always
 * allowed.
 *
 * The limit also grows with time, because a mirror presents the same number to all of its legs.
 * Suppose that the owner of leg 0 has the number N, which is at the limit, and the owner of leg 1
 * has the number 5. A takeover needs N + 1 on both legs. The server of leg 0 allows that number at
 * once, and the server of leg 1 allows it once its clock has advanced far enough.
 */
export function computeWriterLimit(owner: Writer | null, nowMs: number): number {
  return Math.max(BASE_WRITER_LIMIT + nowMs * WRITER_LIMIT_GROWTH_PER_MS, (owner?.number ?? 0) + 1);
}

const FIELD_OFFSET = { NUMBER: 0, ID: 8, HOST: 24 } as const;
const MAX_HOST_BYTES = 255;
/** The length of the fields after the host name: NUL, u8 intent, activation. */
const TRAILER_BYTES = 18;

/**
 * Returns the wire format of a request: u64 number, 16 ASCII hex digits of the ID, UTF-8 host name,
 * NUL, u8 intent, 16 ASCII hex digits of the activation.
 */
export function encodeWriter({ id, activation, number, host, intent }: WriterRequest): Uint8Array {
  const text = encodeUtf8(`${id}${host}\0\0${activation}`) ?? new Uint8Array(0);
  const bytes = new Uint8Array(FIELD_OFFSET.ID + text.length);
  writeU64(new DataView(bytes.buffer), FIELD_OFFSET.NUMBER, number);
  bytes.set(text, FIELD_OFFSET.ID);
  bytes[bytes.length - TRAILER_BYTES + 1] = INTENTS.indexOf(intent);
  return bytes;
}

/**
 * Decodes the format of `encodeWriter`. Returns undefined if the bytes are not a valid request.
 * A request with number 0 always inspects.
 */
export function decodeWriter(bytes: Uint8Array): WriterRequest | undefined {
  const hostEnd = bytes.indexOf(0, FIELD_OFFSET.HOST);
  if (hostEnd < FIELD_OFFSET.HOST || hostEnd > FIELD_OFFSET.HOST + MAX_HOST_BYTES) return undefined;
  if (bytes.length !== hostEnd + TRAILER_BYTES) return undefined;
  const number = readU64(new DataView(bytes.buffer, bytes.byteOffset), FIELD_OFFSET.NUMBER);
  const id = decodeUtf8(bytes, FIELD_OFFSET.ID, FIELD_OFFSET.HOST) ?? '';
  const host = decodeUtf8(bytes, FIELD_OFFSET.HOST, hostEnd);
  const intent = INTENTS[bytes[hostEnd + 1] ?? 0];
  const activation = decodeUtf8(bytes, hostEnd + 2, bytes.length) ?? '';
  if (number === U64_OVERFLOW || intent === undefined) return undefined;
  if (![id, activation].every((text) => /^[0-9a-f]{16}$/.test(text))) return undefined;
  // Reject control characters, because the host name appears in logs and on terminals.
  if (host === undefined || hasControlChars(host)) return undefined;
  return { id, activation, number, host, intent: number === 0 ? 'inspect' : intent };
}

/**
 * Returns the wire format of an owner: a u8 that is 1 if the owner is connected, and the owner's
 * last request, which is a claim or a release, in the format of `encodeWriter`.
 */
export function encodeOwner(owner: Owner): Uint8Array {
  const intent = owner.isReleased ? 'release' : 'claim';
  return Uint8Array.of(Number(owner.isConnected), ...encodeWriter({ ...owner, intent }));
}

/** Decodes the format of `encodeOwner`. Returns undefined if the bytes are not a valid owner. */
export function decodeOwner(bytes: Uint8Array): Owner | undefined {
  const request = decodeWriter(bytes.subarray(1));
  if (request === undefined) return undefined;
  const { intent, ...writer } = request;
  return { ...writer, isReleased: intent === 'release', isConnected: bytes[0] === 1 };
}
