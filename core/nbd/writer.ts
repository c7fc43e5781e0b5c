/**
 * One writer at a time: our extension of the handshake (README.md has the bytes). A mirror says who it is before it
 * chooses an export. A server of ours lets only the one with the highest number have it; others answer ERR_UNSUP.
 */
import { decodeUtf8, encodeUtf8 } from '../base/utf8.ts';
import { U64_OVERFLOW, readU64, writeU64 } from './wire.ts';

/** A mirror on one host, from its `create` or `assemble` to its `remove`. */
export interface Writer {
  /** 16 hex digits, drawn at random. */
  readonly id: string;
  /** A takeover needs a higher number, up to `computeWriterLimit`. A client with 0 only inspects the export. */
  readonly number: number;
  /** For people. */
  readonly host: string;
}

/** The writer that has an export. */
export interface Owner extends Writer {
  readonly isConnected: boolean;
}

/**
 * What a server does with who comes. `takes-over`: it hangs up on all other writers, waits until their requests have
 * ended, and remembers the new owner durably; only then it lets him in.
 */
export function arbitrateWriter(
  owner: Writer | null,
  candidate: Writer,
): 'goes-on' | 'takes-over' | 'refused' {
  if (candidate.number > (owner?.number ?? 0)) return 'takes-over';
  return candidate.number === 0 || candidate.id === owner?.id ? 'goes-on' : 'refused';
}

/** The same writer with a number that takes the export from each of `owners`. */
export function withHigherEpoch(
  writer: Writer,
  owners: readonly (Writer | null | undefined)[],
): Writer {
  const otherEpochs = owners.map((owner) => (owner?.id === writer.id ? 0 : (owner?.number ?? 0)));
  // A faulty server can report any owner. The result must still be encodable, so that the takeover is merely refused.
  const next = Math.min(Math.max(0, ...otherEpochs) + 1, Number.MAX_SAFE_INTEGER);
  return { ...writer, number: Math.max(writer.number, next) };
}

/** Every server accepts numbers up to this one, whatever its clock says. */
const BASE_WRITER_LIMIT = 2 ** 52;
/** The limit grows faster than a server can process takeovers. */
const WRITER_LIMIT_GROWTH_PER_MS = 100;
/** No server accepts a number this high: the limit reaches it in the year 2683, and Linux's clock ends in 2262. */
export const UNREACHABLE_WRITER_NUMBER = BASE_WRITER_LIMIT + 2 ** 51;

/**
 * Returns the highest number with which a client may take over an export at the wall-clock time `nowMs`.
 *
 * A fixed limit would let one client claim the last number and leave none for later takeovers. Therefore the owner's
 * successor is always allowed. That is not enough, because a mirror presents one number to all of its legs: if leg 0
 * has an owner at the limit, leg 1 must accept the successor too, although its own owner is far lower. So the limit
 * also grows with time, and the server of leg 1 accepts that successor as soon as its clock has caught up.
 */
export function computeWriterLimit(owner: Writer | null, nowMs: number): number {
  return Math.max(BASE_WRITER_LIMIT + nowMs * WRITER_LIMIT_GROWTH_PER_MS, (owner?.number ?? 0) + 1);
}

const FIELD_OFFSET = { NUMBER: 0, ID: 8, HOST: 24 } as const;
const MAX_HOST_BYTES = 255;

export function encodeWriter({ id, number, host }: Writer): Uint8Array {
  const text = encodeUtf8(id + host) ?? new Uint8Array(0);
  const bytes = new Uint8Array(FIELD_OFFSET.ID + text.length);
  writeU64(new DataView(bytes.buffer), FIELD_OFFSET.NUMBER, number);
  bytes.set(text, FIELD_OFFSET.ID);
  return bytes;
}

/** Undefined: these bytes are no writer. */
export function decodeWriter(bytes: Uint8Array): Writer | undefined {
  if (bytes.length < FIELD_OFFSET.HOST || bytes.length > FIELD_OFFSET.HOST + MAX_HOST_BYTES)
    return undefined;
  const number = readU64(new DataView(bytes.buffer, bytes.byteOffset), FIELD_OFFSET.NUMBER);
  const id = decodeUtf8(bytes, FIELD_OFFSET.ID, FIELD_OFFSET.HOST) ?? '';
  const host = decodeUtf8(bytes, FIELD_OFFSET.HOST, bytes.length);
  if (number === U64_OVERFLOW || !/^[0-9a-f]{16}$/.test(id)) return undefined;
  // It goes into logs, and onto terminals.
  return host === undefined || /\p{Cc}/u.test(host) ? undefined : { id, number, host };
}
