// A proxy that makes a conforming NBD server violate the protocol, to prove that the conformance
// checks can fail. It forwards client data unchanged, and passes each server message through the
// hooks of the current ProtocolFault. protocol-faults.ts lists the faults.
import { connect, createServer, type Server, type Socket } from 'node:net';

import {
  CLIENT_FLAG,
  COMMAND,
  COMMAND_FLAG,
  EXTENDED_REPLY_MAGIC,
  OPTION,
  REPLY,
  SIMPLE_REPLY_MAGIC,
  SIZE,
} from '../../../core/nbd/proto.ts';
import { encodeOptionReply } from '../fuzz/server-generator.ts';

export interface OptionReplyMessage {
  readonly option: number;
  readonly type: number;
  readonly data: Buffer;
}

interface RequestInfo {
  readonly type: number;
  readonly flags: number;
  readonly length: number;
}

/**
 * A simple reply, or one chunk of a structured or extended reply, with the request that it answers.
 */
export interface ReplyMessage {
  readonly header: Buffer;
  readonly data: Buffer;
  readonly isSimple: boolean;
  readonly isExtended: boolean;
  readonly request: RequestInfo;
}

/**
 * One way to violate the protocol. Each hook returns the replacement for a server message. The
 * `option` and `reply` hooks can return null to disconnect.
 */
export interface ProtocolFault {
  readonly greeting?: (bytes: Buffer) => Buffer;
  readonly option?: (message: OptionReplyMessage) => readonly OptionReplyMessage[] | null;
  /** Replaces the reply to NBD_OPT_EXPORT_NAME: the size, the flags and any zero padding. */
  readonly exportName?: (bytes: Buffer) => Buffer;
  /** Extra bytes to send after a successful NBD_OPT_GO. */
  readonly afterGo?: Buffer;
  readonly reply?: (message: ReplyMessage) => Buffer | null;
  /** Keeps the client's connection open after the server has closed its side. */
  readonly keepsOpen?: boolean;
  /** Disconnects every client except the first. */
  readonly servesOneClient?: boolean;
  /** Disconnects a client whose data arrives as a single byte. */
  readonly rejectsSingleBytes?: boolean;
}

/**
 * Listens on a Unix socket, and forwards each connection to the server at the socket path `target`.
 */
export class FaultyProxy {
  private readonly server: Server;
  private readonly sockets = new Set<Socket>();
  private fault: ProtocolFault = {};
  private clients = 0;

  constructor(target: string) {
    this.server = createServer({ allowHalfOpen: true }, (clientSocket) => {
      this.clients += 1;
      const serverSocket = connect({ path: target, allowHalfOpen: true });
      for (const socket of [clientSocket, serverSocket]) {
        this.sockets.add(socket);
        socket.on('error', () => undefined).on('close', () => this.sockets.delete(socket));
      }
      if (this.fault.servesOneClient === true && this.clients > 1) {
        clientSocket.destroy();
        serverSocket.destroy();
      } else new ProxyConnection(clientSocket, serverSocket, this.fault);
    });
  }

  async listen(path: string): Promise<void> {
    await new Promise<void>((done) => this.server.listen(path, done));
  }

  /**
   * Selects the fault for future connections, and restarts the count of clients for
   * `servesOneClient`.
   */
  setFault(fault: ProtocolFault): void {
    this.fault = fault;
    this.clients = 0;
  }

  close(): void {
    for (const socket of this.sockets) socket.destroy();
    this.server.close();
  }
}

/** Buffers one direction of a connection and splits it into messages. */
class MessageBuffer {
  bytes = Buffer.alloc(0);

  add(bytes: Buffer): void {
    this.bytes = Buffer.concat([this.bytes, bytes]);
  }

  /**
   * Removes the next message and returns a copy, or undefined if it is incomplete. `bodyBytes`
   * computes the length of the body from the header.
   */
  take(headerBytes: number, bodyBytes: (header: Buffer) => number = () => 0): Buffer | undefined {
    if (this.bytes.length < headerBytes) return undefined;
    const size = headerBytes + bodyBytes(this.bytes);
    if (this.bytes.length < size) return undefined;
    const message = Buffer.from(this.bytes.subarray(0, size));
    this.bytes = this.bytes.subarray(size);
    return message;
  }
}

/**
 * Relays one connection. It parses both directions, because the length of a server message can
 * depend on what the client sent.
 */
class ProxyConnection {
  private readonly clientSocket: Socket;
  private readonly serverSocket: Socket;
  private readonly fault: ProtocolFault;
  private readonly fromClient = new MessageBuffer();
  private readonly fromServer = new MessageBuffer();
  private flags = -1;
  private phase: 'greeting' | 'options' | 'transmission' = 'greeting';
  private isExtended = false;
  private option = 0;
  private readonly requests = new Map<string, RequestInfo>();

  constructor(clientSocket: Socket, serverSocket: Socket, fault: ProtocolFault) {
    this.clientSocket = clientSocket;
    this.serverSocket = serverSocket;
    this.fault = fault;
    clientSocket.on('data', (bytes: Buffer) => {
      if (fault.rejectsSingleBytes === true && bytes.length === 1) this.disconnect();
      this.fromClient.add(bytes);
      while (this.parseClientMessage());
      if (!serverSocket.destroyed && serverSocket.writable) serverSocket.write(bytes);
    });
    clientSocket.on('close', () => serverSocket.destroy());
    clientSocket.on('end', () => serverSocket.end());
    serverSocket.on('data', (bytes: Buffer) => {
      this.fromServer.add(bytes);
      while (this.forwardNext());
    });
    serverSocket.on('close', () => {
      if (fault.keepsOpen !== true) clientSocket.destroySoon();
    });
    serverSocket.on('end', () => {
      if (fault.keepsOpen !== true) clientSocket.end();
    });
  }

  private disconnect(): void {
    this.clientSocket.destroy();
    this.serverSocket.destroy();
  }

  /** Sends `bytes` to the client, or closes both sockets if `bytes` is null. */
  private write(bytes: Buffer | null): void {
    if (bytes === null) this.disconnect();
    else if (!this.clientSocket.destroyed) this.clientSocket.write(bytes);
  }

  /**
   * Parses one client message, and records what is needed to parse the reply. Returns false if no
   * complete message is buffered.
   */
  private parseClientMessage(): boolean {
    const { fromClient, isExtended } = this;
    if (this.flags < 0) {
      this.flags = fromClient.take(SIZE.CLIENT_FLAGS)?.readUInt32BE(0) ?? -1;
      return this.flags >= 0;
    }
    if (this.phase !== 'transmission') {
      const option = fromClient.take(SIZE.OPTION, (header) => header.readUInt32BE(12));
      if (option !== undefined) this.option = option.readUInt32BE(8);
      return option !== undefined;
    }
    const read = (header: Buffer): RequestInfo => ({
      flags: header.readUInt16BE(4),
      type: header.readUInt16BE(6),
      length: isExtended ? Number(header.readBigUInt64BE(24)) : header.readUInt32BE(24),
    });
    const size = isExtended ? SIZE.EXTENDED_REQUEST : SIZE.REQUEST;
    const request = fromClient.take(size, (header) => {
      const { flags, type, length } = read(header);
      const hasPayload =
        type === COMMAND.WRITE || (isExtended && (flags & COMMAND_FLAG.PAYLOAD_LEN) !== 0);
      return hasPayload ? length : 0;
    });
    if (request !== undefined) this.requests.set(request.toString('hex', 8, 16), read(request));
    return request !== undefined;
  }

  /**
   * Returns the request with the reply's cookie, or a placeholder with the invalid type 99 if there
   * is none.
   */
  private findRequest(reply: Buffer): RequestInfo {
    return this.requests.get(reply.toString('hex', 8, 16)) ?? { type: 99, flags: 0, length: 0 };
  }

  /**
   * Forwards one server message with the fault applied. Returns false if no complete message is
   * buffered.
   */
  private forwardNext(): boolean {
    const { fromServer: output, fault } = this;
    if (this.phase === 'transmission') return this.forwardReply();
    if (this.phase === 'options' && this.option !== OPTION.EXPORT_NAME)
      return this.forwardOptionReply();
    const isGreeting = this.phase === 'greeting';
    const zeroes = (this.flags & CLIENT_FLAG.NO_ZEROES) !== 0 ? 0 : SIZE.EXPORT_NAME_ZEROES;
    const bytes = output.take(isGreeting ? SIZE.GREETING : SIZE.EXPORT_NAME_REPLY + zeroes);
    if (bytes === undefined) return false;
    const mutate = isGreeting ? fault.greeting : fault.exportName;
    this.phase = isGreeting ? 'options' : 'transmission';
    this.write(mutate?.(bytes) ?? bytes);
    return true;
  }

  /**
   * Forwards one option reply with the fault applied, and notes whether the server has accepted
   * extended headers or NBD_OPT_GO. Returns false if no complete reply is buffered.
   */
  private forwardOptionReply(): boolean {
    const bytes = this.fromServer.take(SIZE.OPTION_REPLY, (header) => header.readUInt32BE(16));
    if (bytes === undefined) return false;
    const reply = {
      option: bytes.readUInt32BE(8),
      type: bytes.readUInt32BE(12),
      data: bytes.subarray(SIZE.OPTION_REPLY),
    };
    const isDone = reply.type === REPLY.ACK;
    if (isDone && reply.option === OPTION.EXTENDED_HEADERS) this.isExtended = true;
    if (isDone && reply.option === OPTION.GO) this.phase = 'transmission';
    const replacement = this.fault.option === undefined ? [reply] : this.fault.option(reply);
    const replies = replacement?.map(({ option, type, data }) =>
      encodeOptionReply(option, type, data),
    );
    this.write(replies === undefined ? null : Buffer.concat(replies));
    const { afterGo } = this.fault;
    if (this.phase === 'transmission' && afterGo !== undefined) this.write(afterGo);
    return true;
  }

  /**
   * Forwards one simple reply or chunk with the fault applied. Returns false if no complete one is
   * buffered.
   */
  private forwardReply(): boolean {
    const { bytes } = this.fromServer;
    if (bytes.length < 4) return false;
    const magic = bytes.readUInt32BE(0);
    const isSimple = magic === SIMPLE_REPLY_MAGIC;
    const isExtended = magic === EXTENDED_REPLY_MAGIC;
    const chunkBytes = isExtended ? SIZE.EXTENDED_CHUNK : SIZE.STRUCTURED_CHUNK;
    const size = isSimple ? SIZE.SIMPLE_REPLY : chunkBytes;
    const message = this.fromServer.take(size, (header) => {
      if (isExtended) return Number(header.readBigUInt64BE(24));
      if (!isSimple) return header.readUInt32BE(16);
      const { type, length } = this.findRequest(header);
      return type === COMMAND.READ && header.readUInt32BE(4) === 0 ? length : 0;
    });
    if (message === undefined) return false;
    const { reply } = this.fault;
    const [header, data] = [message.subarray(0, size), message.subarray(size)];
    const request = this.findRequest(message);
    this.write(
      reply === undefined ? message : reply({ header, data, isSimple, isExtended, request }),
    );
    return true;
  }
}
