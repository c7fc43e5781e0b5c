// A low-level NBD client for the conformance checks. It can send any message, including invalid
// ones, and it validates the framing of the server's replies.
import { connect, type Socket } from 'node:net';

import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE, type ReplyStyle } from '../../../core/nbd/chunk.ts';
import {
  CLIENT_FLAG,
  COMMAND,
  INFO,
  getConstantName,
  NBD_ERROR,
  OPTION,
  REPLY,
  SIZE,
  TRANSMISSION_FLAG,
} from '../../../core/nbd/proto.ts';
import {
  isOptionReply,
  readGreeting,
  readOptionReplyLength,
  readOptionReplyOption,
  readOptionReplyType,
} from '../../../core/nbd/wire.ts';
import { parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import {
  encodeClientFlags,
  encodeMetaContextData,
  encodeExtendedRequest,
  encodeInfoData,
  encodeOption,
  encodeRequest,
  type RequestFields,
} from '../nbd/messages.ts';
import { ReplyReader, type ParsedReply } from '../nbd/reply-reader.ts';

/** Thrown when the server violates the NBD specification. */
export class ProtocolViolation extends Error {
  override readonly name = 'ProtocolViolation';
}

/** Thrown when a check does not apply, because the server does not offer the feature. */
export class NotSupported extends Error {
  override readonly name = 'NotSupported';
}

/** Throws ProtocolViolation with `message` unless `condition` holds. */
export function expectThat(condition: boolean, message: string): void {
  if (!condition) throw new ProtocolViolation(message);
}

export type Endpoint = Pick<NbdUri, 'address' | 'exportName'>;

/** Parses an NBD URI, and throws if it is invalid. */
export function parseUri(text: string): Endpoint {
  const uri = parseNbdUri(text);
  if (typeof uri === 'string') throw new Error(`${text}: ${uri}`);
  return uri;
}

/**
 * How long the client waits for data from the server. It is an object so that tests can change it.
 */
export const REPLY_TIMEOUT = { ms: 20_000 };

export interface OptionReply {
  readonly option: number;
  readonly type: number;
  readonly data: Buffer;
}

/**
 * All open clients. They are closed after each check, because some servers allow few connections.
 */
const openClients = new Set<ProbeClient>();

export function closeAllClients(): void {
  for (const client of openClients) client.close();
  openClients.clear();
}

/**
 * One connection to the server under test. Reads throw ProtocolViolation on a timeout or a
 * disconnect.
 */
export class ProbeClient {
  readonly endpoint: Endpoint;
  style: ReplyStyle = DEFAULT_NEGOTIATED.style;
  transmissionFlags = 0;
  sizeBytes = 0;
  private readonly socket: Socket;
  private received = Buffer.alloc(0);
  private isClosed = false;
  private wake: () => void = () => undefined;
  private cookie = 0;
  private readonly dataLengths = new Map<number, number>();
  private reader: ReplyReader | undefined;

  private constructor(endpoint: Endpoint, socket: Socket) {
    this.endpoint = endpoint;
    this.socket = socket;
    socket.on('data', (chunk: Buffer) => {
      this.received = Buffer.concat([this.received, chunk]);
      this.wake();
    });
    socket.on('error', () => undefined);
    openClients.add(this);
    for (const event of ['end', 'close']) {
      socket.on(event, () => {
        this.isClosed = true;
        this.wake();
      });
    }
  }

  /** Connects without reading the greeting. */
  static open(endpoint: Endpoint): Promise<ProbeClient> {
    return new Promise((resolve, reject) => {
      if (endpoint.address.kind === 'peer') throw new Error('expected the address of a socket');
      const socket = connect({ ...endpoint.address, noDelay: true });
      socket.once('error', reject);
      socket.once('connect', () => resolve(new ProbeClient(endpoint, socket)));
    });
  }

  /**
   * Connects, reads the greeting and sends the client flags. The connection is then ready for
   * options.
   */
  static async openAndGreet(
    endpoint: Endpoint,
    flags = CLIENT_FLAG.FIXED_NEWSTYLE | CLIENT_FLAG.NO_ZEROES,
  ): Promise<ProbeClient> {
    const client = await ProbeClient.open(endpoint);
    await client.read(SIZE.GREETING);
    client.send(encodeClientFlags(flags));
    return client;
  }

  /** Writes raw bytes. They are silently dropped if the socket has been destroyed. */
  send(bytes: Uint8Array): void {
    if (!this.socket.destroyed) this.socket.write(bytes);
  }

  /**
   * Sends each byte with a separate write, so that the server is likely to receive the bytes
   * separately.
   */
  async sendBytewise(bytes: Uint8Array): Promise<void> {
    for (const byte of bytes) {
      this.send(Uint8Array.of(byte));
      await new Promise((resolve) => setImmediate(resolve));
    }
  }

  /** Stops reading from the socket, so that replies accumulate in the kernel's buffers. */
  stopReading(): void {
    this.socket.pause();
  }

  close(): void {
    this.socket.destroy();
  }

  /** Waits for exactly `count` bytes and consumes them. */
  async read(count: number): Promise<Buffer> {
    while (this.received.length < count) {
      if (this.isClosed) throw new ProtocolViolation('the server closed the connection');
      await this.waitForData();
    }
    const bytes = this.received.subarray(0, count);
    this.received = this.received.subarray(count);
    return bytes;
  }

  /**
   * Returns true when the server closes the connection, or false if the reply timeout expires
   * first.
   */
  async waitForClose(): Promise<boolean> {
    try {
      while (!this.isClosed) await this.waitForData();
      return true;
    } catch {
      return false;
    }
  }

  private waitForData(): Promise<void> {
    return new Promise((resolve, reject) => {
      const timer = setTimeout(
        () => reject(new ProtocolViolation('timed out waiting for the server')),
        REPLY_TIMEOUT.ms,
      );
      this.wake = () => {
        clearTimeout(timer);
        resolve();
      };
    });
  }

  /**
   * Reads the greeting and returns the handshake flags, or undefined if it is not a newstyle
   * greeting.
   */
  async receiveGreeting(): Promise<number | undefined> {
    const bytes = await this.read(SIZE.GREETING);
    return readGreeting(toDataView(bytes), 0);
  }

  /**
   * Sends an option and returns its replies, ending with the first that is not SERVER, INFO or
   * META_CONTEXT.
   */
  async sendOption(type: number, data: Uint8Array | string = ''): Promise<readonly OptionReply[]> {
    this.send(encodeOption(type, data));
    return this.readOptionReplies(type);
  }

  /**
   * Reads replies up to and including the first that is not SERVER, INFO or META_CONTEXT. Throws
   * ProtocolViolation if a reply has the wrong magic or belongs to an option other than `type`.
   */
  async readOptionReplies(type: number): Promise<readonly OptionReply[]> {
    const replies: OptionReply[] = [];
    for (;;) {
      const header = toDataView(await this.read(SIZE.OPTION_REPLY));
      expectThat(isOptionReply(header, 0), 'an option reply has the wrong magic');
      const data = await this.read(readOptionReplyLength(header, 0));
      const reply = {
        option: readOptionReplyOption(header, 0),
        type: readOptionReplyType(header, 0),
        data,
      };
      expectThat(reply.option === type, `a reply to option ${reply.option}, not ${type}`);
      replies.push(reply);
      if (![REPLY.SERVER, REPLY.INFO, REPLY.META_CONTEXT].some((t) => t === reply.type))
        return replies;
    }
  }

  /** Sends an option and returns the type of the final reply. */
  async optionResult(type: number, data: Uint8Array | string = ''): Promise<number> {
    return (await this.sendOption(type, data)).at(-1)?.type ?? 0;
  }

  /** Enables structured replies, or throws NotSupported if the server refuses. */
  async negotiateStructured(): Promise<void> {
    const type = await this.optionResult(OPTION.STRUCTURED_REPLY);
    if (type !== REPLY.ACK) throw new NotSupported('structured replies');
    this.style = REPLY_STYLE.STRUCTURED;
  }

  /** Enables extended headers, or throws NotSupported if the server refuses. */
  async negotiateExtended(): Promise<void> {
    const type = await this.optionResult(OPTION.EXTENDED_HEADERS);
    if (type !== REPLY.ACK) throw new NotSupported('extended headers');
    this.style = REPLY_STYLE.EXTENDED;
  }

  /**
   * Sends NBD_OPT_SET_META_CONTEXT and returns the IDs of the selected contexts. Throws
   * NotSupported if the server rejects the option.
   */
  async setMetaContexts(...queries: readonly string[]): Promise<readonly number[]> {
    const data = encodeMetaContextData(this.endpoint.exportName, queries);
    const replies = await this.sendOption(OPTION.SET_META_CONTEXT, data);
    if (replies.at(-1)?.type !== REPLY.ACK) throw new NotSupported('metadata contexts');
    return replies.slice(0, -1).map((reply) => reply.data.readUInt32BE(0));
  }

  /**
   * Enters the transmission phase with NBD_OPT_GO, and records the export's size and flags.
   * Requests the information types in `infos`, and returns the option replies. Throws
   * ProtocolViolation if the server refuses or omits NBD_INFO_EXPORT.
   */
  async go(infos: readonly number[] = []): Promise<readonly OptionReply[]> {
    const replies = await this.sendOption(
      OPTION.GO,
      encodeInfoData(this.endpoint.exportName, infos),
    );
    expectThat(replies.at(-1)?.type === REPLY.ACK, 'GO was refused');
    const info = replies.find(
      ({ data }) => data.length === 12 && data.readUInt16BE(0) === INFO.EXPORT,
    );
    expectThat(info !== undefined, 'GO without INFO_EXPORT');
    this.sizeBytes = Number(info?.data.readBigUInt64BE(2) ?? 0n);
    this.transmissionFlags = info?.data.readUInt16BE(10) ?? 0;
    this.reader = new ReplyReader(this.style, (cookie) => this.dataLengths.get(cookie) ?? 0);
    return replies;
  }

  /** Sends one request and returns its reply. */
  async transact(fields: RequestFields, payload?: Uint8Array): Promise<ParsedReply> {
    return (await this.transactAll([[fields, payload]]))[0] as ParsedReply;
  }

  /** Sends all requests without waiting in between, and returns the replies in request order. */
  async transactAll(
    requests: readonly (readonly [fields: RequestFields, payload?: Uint8Array | undefined])[],
  ): Promise<readonly ParsedReply[]> {
    return this.awaitReplies(
      requests.map(([fields, payload]) => this.sendRequest(fields, payload)),
    );
  }

  private async awaitReplies(cookies: readonly number[]): Promise<readonly ParsedReply[]> {
    const { reader } = this;
    if (reader === undefined) throw new Error('cannot await a reply before NBD_OPT_GO');
    for (;;) {
      const found = cookies.map((cookie) =>
        reader.replies.find((reply) => reply.cookie === cookie),
      );
      if (found.every((reply) => reply !== undefined)) return found;
      if (this.received.length === 0) {
        if (this.isClosed) throw new ProtocolViolation('the server closed the connection');
        await this.waitForData();
      }
      const bytes = this.received;
      this.received = Buffer.alloc(0);
      try {
        reader.feed(new Uint8Array(bytes));
      } catch (error) {
        throw new ProtocolViolation((error as Error).message);
      }
    }
  }

  /** Sends a request without waiting for the reply, and returns its cookie. */
  sendRequest(fields: RequestFields, payload?: Uint8Array): number {
    this.cookie += 1;
    const cookie = this.cookie;
    if (fields.type === COMMAND.READ) this.dataLengths.set(cookie, fields.length ?? 0);
    const encode = this.style === REPLY_STYLE.EXTENDED ? encodeExtendedRequest : encodeRequest;
    this.send(encode({ ...fields, cookie }, payload));
    return cookie;
  }
}

/**
 * Returns a client in the transmission phase. `prepare` can negotiate options before NBD_OPT_GO,
 * which requests the information types in `infos`.
 */
export async function openInTransmission(
  endpoint: Endpoint,
  prepare: (client: ProbeClient) => Promise<unknown> = () => Promise.resolve(),
  infos: readonly number[] = [INFO.BLOCK_SIZE],
): Promise<ProbeClient> {
  const client = await ProbeClient.openAndGreet(endpoint);
  await prepare(client);
  await client.go(infos);
  return client;
}

export const isError = (type: number): boolean => type >= REPLY.ERR_UNSUP;

/** Asserts that the server still answers options. */
export async function expectStillNegotiating(client: ProbeClient): Promise<void> {
  const type = await client.optionResult(OPTION.INFO, encodeInfoData(client.endpoint.exportName));
  expectThat(type === REPLY.ACK, 'INFO fails afterward');
}

/** Asserts that the server still serves a READ. */
export async function expectStillServing(client: ProbeClient): Promise<void> {
  expectReply(await client.transact({ type: COMMAND.READ, length: 512 }), 'OK');
}

/** Asserts that the reply has the named error code, where `OK` means success. */
export function expectReply(reply: ParsedReply, error: keyof typeof NBD_ERROR): void {
  const actual = getConstantName(NBD_ERROR, reply.error);
  expectThat(reply.error === NBD_ERROR[error], `got ${actual}, expected ${error}`);
}

export const hasFlag = (client: ProbeClient, flag: keyof typeof TRANSMISSION_FLAG): boolean =>
  (client.transmissionFlags & TRANSMISSION_FLAG[flag]) !== 0;

/** Throws NotSupported unless the server has set the transmission flag. */
export function requireFlag(client: ProbeClient, flag: keyof typeof TRANSMISSION_FLAG): void {
  if (!hasFlag(client, flag)) throw new NotSupported(flag);
}

export const withStructuredReplies = (client: ProbeClient): Promise<void> =>
  client.negotiateStructured();

/**
 * Enables structured replies and selects the `base:allocation` context. Throws NotSupported unless
 * the server offers both.
 */
export async function withAllocation(client: ProbeClient): Promise<void> {
  await client.negotiateStructured();
  const ids = await client.setMetaContexts('base:allocation');
  if (ids.length === 0) throw new NotSupported('base:allocation');
}

export const filledBytes = (length: number, byte: number): Uint8Array =>
  new Uint8Array(length).fill(byte);

export const isFilledWith = (data: Uint8Array, byte: number): boolean =>
  data.every((each) => each === byte);

function toDataView(bytes: Uint8Array): DataView {
  return new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
}
