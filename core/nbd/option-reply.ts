/*
 * Builds the messages that the NBD server sends during the handshake (handshake.ts). Each function
 * is named after its message and returns the encoded bytes. An `option` parameter is the number of
 * the option that is being answered. Quoted names are sections of the NBD specification
 * (doc/proto.md in NetworkBlockDevice/nbd).
 */

import type { NegotiableExport } from './directory.ts';
import { INFO, LIMIT, OPTION, REPLY, SIZE, type InfoType, type ReplyType } from './proto.ts';
import { encodeUtf8 } from '../base/utf8.ts';
import {
  writeExportNameReply,
  writeGreeting,
  writeInfoBlockSize,
  writeInfoExport,
  writeOptionReply,
} from './wire.ts';
import { encodeOwner, type Owner, type SessionIds } from './writer.ts';

const NO_DATA = new Uint8Array(0);
/**
 * The minimum block size that the server advertises. One byte is possible because the server
 * handles unaligned requests by read-modify-write.
 */
const MINIMUM_BLOCK_BYTES = 1;

/** Returns the server's first message ("Newstyle negotiation"). */
export function greeting(handshakeFlags: number): Uint8Array {
  const bytes = new Uint8Array(SIZE.GREETING);
  writeGreeting(new DataView(bytes.buffer), 0, handshakeFlags);
  return bytes;
}

/** Returns an option reply that consists of the header and `data` ("Option reply types"). */
export function optionReply(option: number, type: ReplyType, data: Uint8Array): Uint8Array {
  const bytes = new Uint8Array(SIZE.OPTION_REPLY + data.length);
  writeOptionReply(new DataView(bytes.buffer), 0, option, type, data.length);
  bytes.set(data, SIZE.OPTION_REPLY);
  return bytes;
}

/**
 * Encodes `text` as a protocol string, such as the optional message of an error reply. Returns an
 * empty array if the text is not valid Unicode or exceeds the 4096-byte limit.
 */
export function message(text: string): Uint8Array {
  const bytes = encodeUtf8(text);
  return bytes === undefined || bytes.length > LIMIT.STRING_BYTES ? NO_DATA : bytes;
}

/**
 * Returns the response to NBD_OPT_EXPORT_NAME, which has no option reply header. `zeroes` appends
 * the 124 padding bytes that are required unless both sides agreed on NO_ZEROES.
 */
export function exportName(entry: NegotiableExport, flags: number, zeroes: boolean): Uint8Array {
  const bytes = new Uint8Array(SIZE.EXPORT_NAME_REPLY + (zeroes ? SIZE.EXPORT_NAME_ZEROES : 0));
  writeExportNameReply(new DataView(bytes.buffer), 0, entry.sizeBytes, flags);
  return bytes;
}

/**
 * Returns all SERVER replies to LIST, without the final ACK. They share one buffer because there
 * may be thousands of exports.
 */
export function servers(exports: readonly NegotiableExport[]): Uint8Array {
  const replies = exports.map(server);
  const bytes = new Uint8Array(replies.reduce((sum, { length }) => sum + length, 0));
  let at = 0;
  for (const entry of replies) {
    bytes.set(entry, at);
    at += entry.length;
  }
  return bytes;
}

/** Returns an NBD_REP_SERVER reply: u32 name length, name, description. */
function server(entry: NegotiableExport): Uint8Array {
  const name = message(entry.name);
  const description = message(entry.description);
  const data = new Uint8Array(4 + name.length + description.length);
  new DataView(data.buffer).setUint32(0, name.length);
  data.set(name, 4);
  data.set(description, 4 + name.length);
  return optionReply(OPTION.LIST, REPLY.SERVER, data);
}

export function infoExport(option: number, entry: NegotiableExport, flags: number): Uint8Array {
  const data = new Uint8Array(SIZE.INFO_EXPORT);
  writeInfoExport(new DataView(data.buffer), 0, entry.sizeBytes, flags);
  return optionReply(option, REPLY.INFO, data);
}

/**
 * Returns an NBD_INFO_NAME reply, from which a client of the default export learns the export's
 * name.
 */
export function infoName(option: number, entry: NegotiableExport): Uint8Array {
  return infoText(option, INFO.NAME, entry.name);
}

export function infoDescription(option: number, entry: NegotiableExport): Uint8Array {
  return infoText(option, INFO.DESCRIPTION, entry.description);
}

/** Returns an NBD_INFO_BLOCK_SIZE reply with the minimum, preferred and maximum request sizes. */
export function infoBlockSize(option: number, entry: NegotiableExport): Uint8Array {
  const data = new Uint8Array(SIZE.INFO_BLOCK_SIZE);
  const view = new DataView(data.buffer);
  writeInfoBlockSize(view, 0, MINIMUM_BLOCK_BYTES, entry.preferredBlockBytes, LIMIT.PAYLOAD_BYTES);
  return optionReply(option, REPLY.INFO, data);
}

/**
 * Returns an INFO reply that names the export's owner, which is the one mirror that may currently
 * write to the export (a dmiod extension, see writer.ts). The data is the u16 information type and
 * the owner (see `encodeOwner`).
 */
export function infoOwner(option: number, owner: Owner): Uint8Array {
  const data = Uint8Array.of(0, 0, ...encodeOwner(owner));
  new DataView(data.buffer).setUint16(0, INFO.OWNER);
  return optionReply(option, REPLY.INFO, data);
}

/** Returns the INFO reply which tells a mirror that the export is a whole block device. */
export function infoDisk(option: number): Uint8Array {
  return infoText(option, INFO.DISK, '');
}

export function infoSession(option: number, { sessionId, verifier = '' }: SessionIds): Uint8Array {
  const data = Uint8Array.of(0, 0, ...(encodeUtf8(sessionId + verifier) ?? []));
  new DataView(data.buffer).setUint16(0, INFO.SESSION);
  return optionReply(option, REPLY.INFO, data);
}

/**
 * Returns an NBD_REP_META_CONTEXT reply: u32 context ID (0 in a reply to LIST_META_CONTEXT), name.
 */
export function metaContext(option: number, id: number, name: string): Uint8Array {
  const text = message(name);
  const data = new Uint8Array(4 + text.length);
  new DataView(data.buffer).setUint32(0, id);
  data.set(text, 4);
  return optionReply(option, REPLY.META_CONTEXT, data);
}

/** Returns an INFO reply whose data is the u16 information type followed by a string. */
function infoText(option: number, type: InfoType, text: string): Uint8Array {
  const bytes = message(text);
  const data = new Uint8Array(2 + bytes.length);
  new DataView(data.buffer).setUint16(0, type);
  data.set(bytes, 2);
  return optionReply(option, REPLY.INFO, data);
}
