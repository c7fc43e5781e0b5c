/**
 * Writer fencing: dmiod's extension of the NBD handshake that allows only one mirror at a time to
 * write to an export. README.md in this directory describes the messages.
 *
 * A mirror (RAID 1 device) can use another server's export as a leg. If a second host takes the
 * mirror over while the first host is still running, both could write to that leg. To prevent this,
 * a mirror identifies itself with the WRITER option before it opens the export. The server
 * remembers one writer as the export's owner, and replaces the owner only with a writer that has a
 * higher number (the writer epoch). Servers other than dmiod answer WRITER with ERR_UNSUP and
 * provide no fencing.
 *
 * For example, host A owns an export with number 1. Host B connects with number 0 to learn the
 * owner, and then takes over with number 2. The server disconnects A, and refuses A when it
 * reconnects with number 1.
 */
import { decodeUtf8, encodeUtf8 } from '../base/utf8.ts';
import { hasControlChars } from '../base/control-chars.ts';
import { U64_OVERFLOW, readU64, writeU64 } from './wire.ts';

/**
 * The identity of a mirror on one host. The identity lasts from `dmio create` or `dmio assemble`
 * until `dmio remove`.
 */
export interface Writer {
  /** 16 random hexadecimal digits. */
  readonly id: string;
  /**
   * The writer epoch. A takeover needs a higher number than the owner's, up to
   * `computeWriterLimit`. A client with number 0 only inspects the export.
   */
  readonly number: number;
  /** The host name, which is used only in messages. */
  readonly host: string;
}

/** The writer that currently owns an export. */
export interface Owner extends Writer {
  readonly isConnected: boolean;
}

/**
 * Decides how a server treats a connecting writer, `candidate`. `owner` is the export's owner
 * before this decision, or null if the export has never had one.
 *
 * - 'takes-over': the candidate has a higher number than the owner. Before admitting the candidate,
 *   the server must disconnect all other writers, wait for their requests to complete, and store
 *   the new owner durably.
 * - 'proceeds': the candidate is the owner or only inspects the export, so the owner does not
 *   change.
 * - 'refused': another writer with the same or a higher number owns the export.
 */
export function arbitrateWriter(
  owner: Writer | null,
  candidate: Writer,
): 'proceeds' | 'takes-over' | 'refused' {
  if (candidate.number > (owner?.number ?? 0)) return 'takes-over';
  return candidate.number === 0 || candidate.id === owner?.id ? 'proceeds' : 'refused';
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

/** Byte offsets of the fields in an encoded writer. */
const FIELD_OFFSET = { NUMBER: 0, ID: 8, HOST: 24 } as const;
const MAX_HOST_BYTES = 255;

/**
 * Returns the wire format of a writer: u64 number, 16 ASCII hex digits of the ID, UTF-8 host name.
 */
export function encodeWriter({ id, number, host }: Writer): Uint8Array {
  const text = encodeUtf8(id + host) ?? new Uint8Array(0);
  const bytes = new Uint8Array(FIELD_OFFSET.ID + text.length);
  writeU64(new DataView(bytes.buffer), FIELD_OFFSET.NUMBER, number);
  bytes.set(text, FIELD_OFFSET.ID);
  return bytes;
}

/** Decodes the format of `encodeWriter`. Returns undefined if the bytes are not a valid writer. */
export function decodeWriter(bytes: Uint8Array): Writer | undefined {
  if (bytes.length < FIELD_OFFSET.HOST || bytes.length > FIELD_OFFSET.HOST + MAX_HOST_BYTES)
    return undefined;
  const number = readU64(new DataView(bytes.buffer, bytes.byteOffset), FIELD_OFFSET.NUMBER);
  const id = decodeUtf8(bytes, FIELD_OFFSET.ID, FIELD_OFFSET.HOST) ?? '';
  const host = decodeUtf8(bytes, FIELD_OFFSET.HOST, bytes.length);
  if (number === U64_OVERFLOW || !/^[0-9a-f]{16}$/.test(id)) return undefined;
  // Reject control characters, because the host name appears in logs and on terminals.
  return host === undefined || hasControlChars(host) ? undefined : { id, number, host };
}
