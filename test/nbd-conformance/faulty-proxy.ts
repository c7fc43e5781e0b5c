// A proxy before a server that keeps the rules, which breaks one of them: what the checks must notice.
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
} from '../../core/nbd/proto.ts';
import { optionReply } from '../fuzz/server-generator.ts';

export interface SaidOption {
  readonly option: number;
  readonly type: number;
  readonly data: Buffer;
}

interface Asked {
  readonly type: number;
  readonly flags: number;
  readonly length: number;
}

/** A reply, or a chunk of one. */
export interface Said {
  readonly head: Buffer;
  readonly data: Buffer;
  readonly isSimple: boolean;
  readonly isExtended: boolean;
  readonly request: Asked;
}

/** What is said instead; null: the connection is cut. */
export interface Lie {
  readonly greeting?: (bytes: Buffer) => Buffer;
  readonly option?: (said: SaidOption) => readonly SaidOption[] | null;
  /** Size, flags, and zeroes if the client did not do without. */
  readonly exportName?: (bytes: Buffer) => Buffer;
  readonly behindGo?: Buffer;
  readonly reply?: (said: Said) => Buffer | null;
  /** The server hangs up, and nobody hears of it. */
  readonly keepsOpen?: boolean;
  /** Only the first client is served. */
  readonly isAlone?: boolean;
  /** A byte that comes alone is too much. */
  readonly wantsWhole?: boolean;
}

export class Liar {
  private readonly server: Server;
  private readonly sockets = new Set<Socket>();
  private lie: Lie = {};
  private clients = 0;

  constructor(target: string) {
    this.server = createServer({ allowHalfOpen: true }, (near) => {
      this.clients += 1;
      const far = connect({ path: target, allowHalfOpen: true });
      for (const socket of [near, far]) {
        this.sockets.add(socket);
        socket.on('error', () => undefined).on('close', () => this.sockets.delete(socket));
      }
      if (this.lie.isAlone === true && this.clients > 1) {
        near.destroy();
        far.destroy();
      } else new Talk(near, far, this.lie);
    });
  }

  async listen(path: string): Promise<void> {
    await new Promise<void>((done) => this.server.listen(path, done));
  }

  tell(lie: Lie): void {
    this.lie = lie;
    this.clients = 0;
  }

  close(): void {
    for (const socket of this.sockets) socket.destroy();
    this.server.close();
  }
}

/** What one side has said, taken message by message. */
class Inbox {
  bytes = Buffer.alloc(0);

  add(bytes: Buffer): void {
    this.bytes = Buffer.concat([this.bytes, bytes]);
  }

  /** A copy of the next message; `restBytes`: what follows a head. Undefined: it is not all here. */
  take(headBytes: number, restBytes: (head: Buffer) => number = () => 0): Buffer | undefined {
    if (this.bytes.length < headBytes) return undefined;
    const size = headBytes + restBytes(this.bytes);
    if (this.bytes.length < size) return undefined;
    const message = Buffer.from(this.bytes.subarray(0, size));
    this.bytes = this.bytes.subarray(size);
    return message;
  }
}

class Talk {
  private readonly near: Socket;
  private readonly far: Socket;
  private readonly lie: Lie;
  private readonly heard = new Inbox();
  private readonly said = new Inbox();
  private flags = -1;
  private phase: 'greeting' | 'options' | 'transmission' = 'greeting';
  private isExtended = false;
  private option = 0;
  private readonly asked = new Map<string, Asked>();

  constructor(near: Socket, far: Socket, lie: Lie) {
    this.near = near;
    this.far = far;
    this.lie = lie;
    near.on('data', (bytes: Buffer) => {
      if (lie.wantsWhole === true && bytes.length === 1) this.cut();
      this.heard.add(bytes);
      while (this.listen());
      if (!far.destroyed && far.writable) far.write(bytes);
    });
    near.on('close', () => far.destroy());
    near.on('end', () => far.end());
    far.on('data', (bytes: Buffer) => {
      this.said.add(bytes);
      while (this.speak());
    });
    far.on('close', () => {
      if (lie.keepsOpen !== true) near.destroySoon();
    });
    far.on('end', () => {
      if (lie.keepsOpen !== true) near.end();
    });
  }

  private cut(): void {
    this.near.destroy();
    this.far.destroy();
  }

  private write(bytes: Buffer | null): void {
    if (bytes === null) this.cut();
    else if (!this.near.destroyed) this.near.write(bytes);
  }

  /** Remembers what the client has asked. False: that is all. */
  private listen(): boolean {
    const { heard, isExtended } = this;
    if (this.flags < 0) {
      this.flags = heard.take(SIZE.CLIENT_FLAGS)?.readUInt32BE(0) ?? -1;
      return this.flags >= 0;
    }
    if (this.phase !== 'transmission') {
      const option = heard.take(SIZE.OPTION, (head) => head.readUInt32BE(12));
      if (option !== undefined) this.option = option.readUInt32BE(8);
      return option !== undefined;
    }
    const read = (head: Buffer): Asked => ({
      flags: head.readUInt16BE(4),
      type: head.readUInt16BE(6),
      length: isExtended ? Number(head.readBigUInt64BE(24)) : head.readUInt32BE(24),
    });
    const size = isExtended ? SIZE.EXTENDED_REQUEST : SIZE.REQUEST;
    const request = heard.take(size, (head) => {
      const { flags, type, length } = read(head);
      const hasPayload = isExtended
        ? (flags & COMMAND_FLAG.PAYLOAD_LEN) !== 0
        : type === COMMAND.WRITE;
      return hasPayload ? length : 0;
    });
    if (request !== undefined) this.asked.set(request.toString('hex', 8, 16), read(request));
    return request !== undefined;
  }

  private requestOf(reply: Buffer): Asked {
    return this.asked.get(reply.toString('hex', 8, 16)) ?? { type: 99, flags: 0, length: 0 };
  }

  /** Hands on the server's next message, or a lie. False: it has said no more. */
  private speak(): boolean {
    const { said, lie } = this;
    if (this.phase === 'transmission') return this.speakReply();
    if (this.phase === 'options' && this.option !== OPTION.EXPORT_NAME) return this.speakOption();
    const isGreeting = this.phase === 'greeting';
    const zeroes = (this.flags & CLIENT_FLAG.NO_ZEROES) !== 0 ? 0 : SIZE.EXPORT_NAME_ZEROES;
    const bytes = said.take(isGreeting ? SIZE.GREETING : SIZE.EXPORT_NAME_REPLY + zeroes);
    if (bytes === undefined) return false;
    const change = isGreeting ? lie.greeting : lie.exportName;
    this.phase = isGreeting ? 'options' : 'transmission';
    this.write(change?.(bytes) ?? bytes);
    return true;
  }

  private speakOption(): boolean {
    const bytes = this.said.take(SIZE.OPTION_REPLY, (head) => head.readUInt32BE(16));
    if (bytes === undefined) return false;
    const said = {
      option: bytes.readUInt32BE(8),
      type: bytes.readUInt32BE(12),
      data: bytes.subarray(SIZE.OPTION_REPLY),
    };
    const isDone = said.type === REPLY.ACK;
    if (isDone && said.option === OPTION.EXTENDED_HEADERS) this.isExtended = true;
    if (isDone && said.option === OPTION.GO) this.phase = 'transmission';
    const instead = this.lie.option === undefined ? [said] : this.lie.option(said);
    const replies = instead?.map(({ option, type, data }) => optionReply(option, type, data));
    this.write(replies === undefined ? null : Buffer.concat(replies));
    const { behindGo } = this.lie;
    if (this.phase === 'transmission' && behindGo !== undefined) this.write(behindGo);
    return true;
  }

  private speakReply(): boolean {
    const { bytes } = this.said;
    if (bytes.length < 4) return false;
    const magic = bytes.readUInt32BE(0);
    const isSimple = magic === SIMPLE_REPLY_MAGIC;
    const isExtended = magic === EXTENDED_REPLY_MAGIC;
    const chunkBytes = isExtended ? SIZE.EXTENDED_CHUNK : SIZE.STRUCTURED_CHUNK;
    const size = isSimple ? SIZE.SIMPLE_REPLY : chunkBytes;
    const message = this.said.take(size, (head) => {
      if (isExtended) return Number(head.readBigUInt64BE(24));
      if (!isSimple) return head.readUInt32BE(16);
      const { type, length } = this.requestOf(head);
      return type === COMMAND.READ && head.readUInt32BE(4) === 0 ? length : 0;
    });
    if (message === undefined) return false;
    const { reply } = this.lie;
    const [head, data] = [message.subarray(0, size), message.subarray(size)];
    const request = this.requestOf(message);
    this.write(
      reply === undefined ? message : reply({ head, data, isSimple, isExtended, request }),
    );
    return true;
  }
}
