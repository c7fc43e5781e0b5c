/**
 * One writer at a time: our extension of the handshake (README.md has the bytes). A mirror says who it is before it
 * chooses an export. A server of ours lets only the one with the highest number have it; others answer ERR_UNSUP.
 */
import { decodeUtf8, encodeUtf8 } from '../base/utf8.ts';
import { readU64, writeU64 } from './wire.ts';

/** A mirror on one host, from its `create` or `assemble` to its `remove`. */
export interface Writer {
  /** 16 hex digits, drawn at random. */
  readonly id: string;
  /** Up to 2^52. Whoever takes over says a higher one. 0: it only looks, and takes nothing from anybody. */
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
export function judgeWriter(
  owner: Writer | null,
  comer: Writer,
): 'goes-on' | 'takes-over' | 'refused' {
  if (comer.number > (owner?.number ?? 0)) return 'takes-over';
  return comer.number === 0 || comer.id === owner?.id ? 'goes-on' : 'refused';
}

/** The same writer with a number that takes the export from each of `owners`. */
export function above(writer: Writer, owners: readonly (Writer | null | undefined)[]): Writer {
  const others = owners.map((owner) => (owner?.id === writer.id ? 0 : (owner?.number ?? 0)));
  return { ...writer, number: Math.max(writer.number, Math.max(0, ...others) + 1) };
}

const AT = { NUMBER: 0, ID: 8, HOST: 24 } as const;
const HOST_BYTES = 255;
/** Nobody comes so far by counting; one who began there would leave no number to take over with. */
const MOST_NUMBER = 2 ** 52;

export function encodeWriter({ id, number, host }: Writer): Uint8Array {
  const text = encodeUtf8(id + host) ?? new Uint8Array(0);
  const bytes = new Uint8Array(AT.ID + text.length);
  writeU64(new DataView(bytes.buffer), AT.NUMBER, number);
  bytes.set(text, AT.ID);
  return bytes;
}

/** Undefined: these bytes are no writer. */
export function decodeWriter(bytes: Uint8Array): Writer | undefined {
  if (bytes.length < AT.HOST || bytes.length > AT.HOST + HOST_BYTES) return undefined;
  const number = readU64(new DataView(bytes.buffer, bytes.byteOffset), AT.NUMBER);
  const id = decodeUtf8(bytes, AT.ID, AT.HOST) ?? '';
  const host = decodeUtf8(bytes, AT.HOST, bytes.length);
  if (number > MOST_NUMBER || !/^[0-9a-f]{16}$/.test(id)) return undefined;
  // It goes into logs, and onto terminals.
  return host === undefined || /\p{Cc}/u.test(host) ? undefined : { id, number, host };
}
