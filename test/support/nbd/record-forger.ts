// A TLS endpoint that has a valid key, and sends records that no TLS library would. Node performs the
// handshake and decrypts the input. From then on, only the records of the forger reach the socket.
import { createCipheriv, createHmac } from 'node:crypto';
import { once } from 'node:events';
import { createServer as createListener, type Server, type Socket, connect } from 'node:net';
import { Duplex } from 'node:stream';
import tls, { type TLSSocket } from 'node:tls';

import { OPTION, REPLY, SIZE } from '../../../core/nbd/proto.ts';
import type { ListenAddress } from '../../../daemon/nbd/server/address.ts';
import { encodeClientFlags, encodeInfoData, encodeOption, encodeUint32s } from './messages.ts';
import { RawClient } from './raw-client.ts';

export const FORGER_KEY = { identity: 'mallory', psk: Buffer.alloc(32, 0x5e) };
export const FORGER_KEY_FILE = `${FORGER_KEY.identity}:${FORGER_KEY.psk.toString('hex')}\n`;
export const CONTENT = { ALERT: 21, HANDSHAKE: 22, DATA: 23 } as const;
export type TlsVersion = 'TLSv1.2' | 'TLSv1.3';

const CIPHERS = 'TLS_CHACHA20_POLY1305_SHA256:ECDHE-PSK-CHACHA20-POLY1305';
const MAX_RECORD_BYTES = 16384;
const TAG_BYTES = 16;

const hmac = (key: Buffer, ...parts: Buffer[]): Buffer =>
  createHmac('sha256', key).update(Buffer.concat(parts)).digest();

/** HKDF-Expand-Label of RFC 8446, for at most 32 bytes. */
function expandLabel(secret: Buffer, label: string, bytes: number): Buffer {
  const name = Buffer.from(`tls13 ${label}`);
  return hmac(secret, Buffer.of(0, bytes, name.length), name, Buffer.of(0, 1)).subarray(0, bytes);
}

/** The key block of RFC 5246. */
function expandKeyBlock(master: Buffer, serverRandom: Buffer, clientRandom: Buffer): Buffer {
  const seed = Buffer.concat([Buffer.from('key expansion'), serverRandom, clientRandom]);
  let chained: Buffer = seed;
  const next = (): Buffer => hmac(master, (chained = hmac(master, chained)), seed);
  return Buffer.concat([next(), next(), next()]);
}

/** Returns a handshake message. */
function encodeMessage(type: number, ...body: readonly number[]): Buffer {
  return Buffer.of(type, 0, 0, body.length, ...body);
}

export const TICKET = encodeMessage(4, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 7, 0, 0);
export const HELLO_REQUEST = encodeMessage(0);

export function repeat(count: number, make: () => Buffer): Buffer {
  return Buffer.concat(Array.from({ length: count }, make));
}

/** Seals records, which must be sent in the order of the calls. */
export class RecordForger {
  private key: Buffer = Buffer.alloc(0);
  private iv: Buffer = Buffer.alloc(0);
  private sequence = 0;
  /** The traffic secret of TLS 1.3, or null for TLS 1.2. */
  private secret: Buffer | null = null;

  constructor(keys: { secret: Buffer } | { key: Buffer; iv: Buffer }) {
    if ('secret' in keys) this.useSecret(keys.secret);
    // The first record of TLS 1.2 was the Finished message.
    else [this.key, this.iv, this.sequence] = [keys.key, keys.iv, 1];
  }

  private useSecret(secret: Buffer): void {
    this.secret = secret;
    this.key = expandLabel(secret, 'key', 32);
    this.iv = expandLabel(secret, 'iv', 12);
    this.sequence = 0;
  }

  /** Returns one record. Only TLS 1.3 has padding. */
  seal(type: number, content: Uint8Array, paddingBytes = 0): Buffer {
    const isNew = this.secret !== null;
    const trailer = isNew ? [Buffer.of(type), Buffer.alloc(paddingBytes)] : [];
    const inner = Buffer.concat([content, ...trailer]);
    const encodeHeader = (bytes: number): Buffer =>
      Buffer.of(isNew ? CONTENT.DATA : type, 3, 3, bytes >> 8, bytes & 255);
    const header = encodeHeader(inner.length + TAG_BYTES);
    const counter = Buffer.from(encodeUint32s(0, 0, this.sequence++));
    const nonce = counter.map((byte, i) => byte ^ (this.iv[i] ?? 0));
    const cipher = createCipheriv('chacha20-poly1305', this.key, nonce, { authTagLength: 16 });
    const aad = isNew ? header : Buffer.concat([counter.subarray(4), encodeHeader(inner.length)]);
    cipher.setAAD(aad, { plaintextLength: inner.length });
    return Buffer.concat([header, cipher.update(inner), cipher.final(), cipher.getAuthTag()]);
  }

  /** Returns `data` in records of `recordBytes`. */
  sealData(data: Uint8Array, recordBytes = MAX_RECORD_BYTES): Buffer {
    const records = [];
    for (let at = 0; at < data.length; at += recordBytes)
      records.push(this.seal(CONTENT.DATA, data.subarray(at, at + recordBytes)));
    return Buffer.concat(records);
  }

  /** Returns a KeyUpdate of TLS 1.3, and changes the key. */
  updateKey(wantsReply = false): Buffer {
    const record = this.seal(CONTENT.HANDSHAKE, encodeMessage(24, Number(wantsReply)));
    if (this.secret !== null) this.useSecret(expandLabel(this.secret, 'traffic upd', 32));
    return record;
  }
}

export interface ForgedConnection {
  /** Carries the records of `forger`. */
  readonly socket: Socket;
  readonly forger: RecordForger;
  /** Receives the plaintext of the other side. Writes to it are discarded. */
  readonly input: TLSSocket;
}

/** Performs a handshake with `FORGER_KEY`. Rejects if the socket closes first. */
export async function startForging(
  socket: Socket,
  isServer: boolean,
  maxVersion: TlsVersion,
): Promise<ForgedConnection> {
  const secrets = new Map<string, Buffer[]>();
  let serverHello: Buffer | undefined;
  let isForging = false;
  const wire = new Duplex({
    read: () => undefined,
    write: (chunk: Buffer, _, done) => {
      if (isServer) serverHello ??= Buffer.from(chunk);
      // A server's tickets follow the client's Finished message, and would use up sequence numbers.
      if (!isForging && !(isServer && secrets.has('CLIENT_TRAFFIC_SECRET_0'))) socket.write(chunk);
      done();
    },
  });
  socket.removeAllListeners('data').on('data', (chunk: Buffer) => {
    if (!isServer) serverHello ??= chunk;
    wire.push(chunk);
  });
  const onKeylog = (line: Buffer): void => {
    const [name = '', ...values] = line.toString().trim().split(' ');
    secrets.set(
      name,
      values.map((hex) => Buffer.from(hex, 'hex')),
    );
  };
  const options = { ciphers: CIPHERS, maxVersion };
  const input = await new Promise<TLSSocket>((resolve, reject) => {
    socket.on('close', () => reject(new Error('closed during the TLS handshake')));
    if (isServer) {
      const server = tls.createServer({ ...options, pskCallback: () => FORGER_KEY.psk }, resolve);
      server.on('keylog', onKeylog).emit('connection', wire);
      return;
    }
    const keys = { pskCallback: () => FORGER_KEY, checkServerIdentity: () => undefined };
    const client = tls.connect({ ...options, ...keys, socket: wire }, () => resolve(client));
    client.on('keylog', onKeylog).on('error', reject);
  });
  input.on('error', () => socket.destroy());
  socket.on('close', () => input.destroy());
  // The last message of the handshake follows the event.
  await new Promise(setImmediate);
  isForging = true;
  const secret = secrets.get(`${isServer ? 'SERVER' : 'CLIENT'}_TRAFFIC_SECRET_0`)?.[1];
  if (secret !== undefined) return { socket, input, forger: new RecordForger({ secret }) };
  const [clientRandom, master] = secrets.get('CLIENT_RANDOM') ?? [];
  if (!master || !clientRandom || !serverHello) throw new Error('Node has logged no TLS secret');
  const block = expandKeyBlock(master, serverHello.subarray(11, 43), clientRandom);
  const key = isServer ? block.subarray(32, 64) : block.subarray(0, 32);
  const iv = isServer ? block.subarray(76, 88) : block.subarray(64, 76);
  return { socket, input, forger: new RecordForger({ key, iv }) };
}

/** Connects and negotiates NBD_OPT_STARTTLS. */
export async function requestTls(address: ListenAddress): Promise<RawClient> {
  const client = await RawClient.connect(address);
  client.send(Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.STARTTLS)]));
  await client.read(SIZE.GREETING + SIZE.OPTION_REPLY);
  return client;
}

/** An NBD client that has completed the TLS handshake. */
export async function connectForger(address: ListenAddress, version: TlsVersion = 'TLSv1.3') {
  const connection = await startForging((await requestTls(address)).socket, false, version);
  const replies = new RawClient(connection.input);
  /** Selects an export. `following` is sent in the same write as the option. */
  const open = async (name: string, following = (): Buffer => Buffer.alloc(0)): Promise<void> => {
    const option = connection.forger.sealData(encodeOption(OPTION.GO, encodeInfoData(name)));
    connection.socket.write(Buffer.concat([option, following()]));
    for (let type: number = REPLY.INFO; type !== REPLY.ACK;) {
      const header = await replies.read(SIZE.OPTION_REPLY);
      await replies.read(header.readUInt32BE(16));
      type = header.readUInt32BE(12);
    }
  };
  return { ...connection, replies, open };
}

/**
 * Listens on the socket `path` as an NBD server with TLS, and relays the plaintext to the socket `target`.
 * `onConnection` can send further records at any time.
 */
export async function listenAsForger(
  path: string,
  target: string,
  version: TlsVersion,
  onConnection: (connection: ForgedConnection) => void,
): Promise<Server> {
  const relay = async (socket: Socket): Promise<void> => {
    const [near, far] = [new RawClient(socket), new RawClient(connect(target))];
    socket.on('close', () => far.socket.destroy());
    far.socket.on('close', () => socket.destroy());
    near.send(await far.read(SIZE.GREETING));
    far.send(await near.read(4));
    await near.read(SIZE.OPTION);
    near.send(encodeUint32s(0x3e889, 0x045565a9, OPTION.STARTTLS, REPLY.ACK, 0));
    const connection = await startForging(socket, true, version);
    far.socket.removeAllListeners('data');
    far.socket.on('data', (chunk: Buffer) => socket.write(connection.forger.sealData(chunk)));
    connection.input.pipe(far.socket);
    onConnection(connection);
  };
  const server = createListener((socket) => void relay(socket).catch(() => socket.destroy()));
  await once(server.listen(path), 'listening');
  return server;
}
