// Drives the server side of the NBD handshake (ServerHandshake) directly, without a socket, and
// provides fake exports to negotiate.
import { ALLOW_ALL_POLICY } from '../../../core/nbd/directory.ts';
import type { ExportDirectory, NegotiableExport } from '../../../core/nbd/directory.ts';
import { ServerHandshake } from '../../../core/nbd/handshake.ts';
import { CLIENT_FLAG, getConstantName, OPTION, REPLY, SIZE } from '../../../core/nbd/proto.ts';
import {
  isOptionReply,
  readOptionReplyLength,
  readOptionReplyOption,
  readOptionReplyType,
} from '../../../core/nbd/wire.ts';
import { concatBytes, toHex } from '../util/hex.ts';
import { encodeClientFlags } from './messages.ts';

export const DEFAULT_CLIENT_FLAGS = encodeClientFlags(
  CLIENT_FLAG.FIXED_NEWSTYLE | CLIENT_FLAG.NO_ZEROES,
);

/**
 * Returns a writable 1 MiB export. The flags 0x16d are HAS_FLAGS, SEND_FLUSH, SEND_FUA, SEND_TRIM,
 * SEND_WRITE_ZEROES and CAN_MULTI_CONN.
 */
export function makeExport(
  name: string,
  overrides: Partial<NegotiableExport> = {},
): NegotiableExport {
  return {
    name,
    description: '',
    sizeBytes: 2 ** 20,
    transmissionFlags: 0x16d,
    preferredBlockBytes: 4096,
    isShuttingDown: false,
    contexts: ['base:allocation', 'x-dmiod:mirror'],
    ...overrides,
  };
}

/** A fixed list of exports. The empty name selects the export if there is exactly one. */
export class FakeExportDirectory implements ExportDirectory<NegotiableExport> {
  isShuttingDown = false;
  private readonly exports: readonly NegotiableExport[];

  constructor(exports: readonly NegotiableExport[]) {
    this.exports = exports;
  }

  find(name: string): NegotiableExport | undefined {
    if (name === '') return this.exports.length === 1 ? this.exports[0] : undefined;
    return this.exports.find((entry) => entry.name === name);
  }

  list(): readonly NegotiableExport[] {
    return this.exports;
  }
}

/**
 * The client side of one handshake. The server's replies are available as soon as `send` returns.
 */
export class HandshakeClient {
  readonly handshake: ServerHandshake<NegotiableExport>;
  /** All bytes that the server has sent, including the greeting. */
  received: Uint8Array = new Uint8Array(0);
  private readOffset = SIZE.GREETING;

  /**
   * Starts a server handshake, which sends its greeting at once. `rules` is the server's access
   * policy for this client.
   */
  constructor(exports: ExportDirectory<NegotiableExport>, rules = ALLOW_ALL_POLICY) {
    const write = (bytes: Uint8Array): void => {
      this.received = concatBytes(this.received, bytes);
    };
    this.handshake = new ServerHandshake(exports, { write }, rules);
  }

  /** Passes bytes to the server and returns how many of them the server consumed. */
  send(bytes: Uint8Array): number {
    return this.handshake.consume(bytes, 0, bytes.length);
  }

  /**
   * Returns the option replies since the last call, each as the option, the reply type and the
   * payload, for example `GO ERR_UNKNOWN text`. The payload is shown as text for errors and in
   * hexadecimal otherwise. Fails the test if the server sent anything else after its greeting.
   */
  takeReplies(): string[] {
    const replies: string[] = [];
    const view = new DataView(this.received.buffer);
    while (this.readOffset < this.received.length) {
      expect(isOptionReply(view, this.readOffset)).toBe(true);
      const length = readOptionReplyLength(view, this.readOffset);
      const type = readOptionReplyType(view, this.readOffset);
      const name = `${getConstantName(OPTION, readOptionReplyOption(view, this.readOffset))} ${getConstantName(REPLY, type)}`;
      const data = this.received.subarray(this.readOffset + SIZE.OPTION_REPLY).subarray(0, length);
      const isText = type >= REPLY.ERR_UNSUP;
      replies.push(`${name} ${isText ? new TextDecoder().decode(data) : toHex(data)}`.trim());
      this.readOffset += SIZE.OPTION_REPLY + length;
    }
    return replies;
  }
}

/** Returns a client that has sent its flags and can now send options. */
export function startHandshake(...exports: readonly NegotiableExport[]): HandshakeClient {
  const client = new HandshakeClient(new FakeExportDirectory(exports));
  client.send(DEFAULT_CLIENT_FLAGS);
  return client;
}
