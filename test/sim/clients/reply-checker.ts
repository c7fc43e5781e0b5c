/*
 * Validates the replies that a simulated NBD client receives against proto.md, the NBD
 * specification.
 */

import { REPLY_STYLE, type ReplyStyle } from '../../../core/nbd/chunk.ts';
import { CHUNK, COMMAND, COMMAND_FLAG, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { readU64, type RequestHeader } from '../../../core/nbd/wire.ts';
import {
  joinCookie,
  ReplyReader,
  type ParsedChunk,
  type ParsedReply,
} from '../../support/nbd/reply-reader.ts';
import { failBadReply } from '../checkers/c1-answered-once.ts';

/** A request that awaits its reply. */
export interface PendingCommand {
  readonly head: Readonly<RequestHeader>;
  /** Describes the request in failure messages. */
  readonly label: string;
  /** For BLOCK_STATUS, the IDs of the metadata contexts that the reply must cover. */
  readonly contexts: readonly number[];
  /**
   * For BLOCK_STATUS, the length of the queried range. It differs from `head.lengthBytes` if the
   * request has a payload.
   */
  readonly effectBytes: number;
  /** The offset in the client's byte stream at which the request ends. */
  streamEndOffset: number;
  /** The destination for the data of a READ, or null. */
  readonly data: Uint8Array | null;
  /** Called with the reply's NBD error code, which is 0 on success. */
  onDone(error: number): void;
  /**
   * Called for each extent of a successful BLOCK_STATUS reply, with the ID of its metadata context.
   */
  onExtent(context: number, offset: number, bytes: number, flags: number): void;
}

const NBD_ERRORS: readonly number[] = Object.values(NBD_ERROR);

/**
 * Matches each reply on one connection to its request, and fails the run if the protocol does not
 * allow that reply (checker C1).
 */
export class ReplyChecker {
  readonly pending = new Map<number, PendingCommand>();
  private readonly name: string;
  private readonly style: ReplyStyle;
  private readonly reader: ReplyReader;

  constructor(name: string, style: ReplyStyle) {
    this.name = name;
    this.style = style;
    this.reader = new ReplyReader(style, (cookie) => {
      const head = this.pending.get(cookie)?.head;
      return head?.type === COMMAND.READ ? head.lengthBytes : 0;
    });
  }

  /** Registers a command as awaiting its reply. */
  add(command: PendingCommand): void {
    this.pending.set(joinCookie(command.head), command);
  }

  /**
   * Parses bytes from the server, and checks and completes each command whose reply is now
   * complete.
   */
  read(bytes: Uint8Array): void {
    this.reader.feed(bytes);
    for (const reply of this.reader.replies.splice(0)) this.checkReply(reply);
  }

  /** Whether an incomplete reply has been received. */
  get hasPartialReply(): boolean {
    return this.reader.unreadBytes > 0;
  }

  /**
   * Fails the run unless the reply matches a pending command and has a valid format, error code,
   * data length and set of contexts. Copies READ data into the command's buffer, removes the
   * command from `pending` and calls its `onDone`.
   */
  private checkReply(reply: ParsedReply): void {
    const { cookie, error, chunks } = reply;
    const command = this.pending.get(cookie);
    if (command === undefined)
      failBadReply(this.name, `a reply to ${cookie}, which is not in flight`);
    const { type, flags, offset } = command.head;
    const check = (condition: boolean, message: string): void => {
      if (!condition) failBadReply(this.name, `${message} for ${command.label}`);
    };
    const hasChunks = this.style !== REPLY_STYLE.SIMPLE;
    const isRead = type === COMMAND.READ;
    const isStatus = type === COMMAND.BLOCK_STATUS;
    check(chunks.length > 0 || !hasChunks || !(isRead || isStatus), 'a simple reply');
    const isExtended = this.style === REPLY_STYLE.EXTENDED;
    check(!isExtended || chunks.every((chunk) => chunk.requestOffset === offset), 'a wrong offset');
    const isFastZero = type === COMMAND.WRITE_ZEROES && (flags & COMMAND_FLAG.FAST_ZERO) !== 0;
    const isDf = (flags & COMMAND_FLAG.DF) !== 0;
    const isKnown = NBD_ERRORS.includes(error);
    check(isKnown && (error !== NBD_ERROR.ENOTSUP || isFastZero), `error ${error}`);
    check(error !== NBD_ERROR.EOVERFLOW || isDf, 'EOVERFLOW');
    const relativeOffset = reply.errorOffset < 0 ? 0 : reply.errorOffset - offset;
    check(
      relativeOffset >= 0 && relativeOffset <= command.head.lengthBytes,
      `an error at ${reply.errorOffset}`,
    );
    if (error === 0) {
      const pieces =
        isRead && hasChunks ? assembleReadChunks(command, chunks) : [reply.data.length];
      if (isRead && !hasChunks) command.data?.set(reply.data);
      const bytes = pieces.reduce((sum, piece) => sum + piece, 0);
      check(bytes === (isRead ? command.head.lengthBytes : 0), `${bytes} bytes of contiguous data`);
      check(!isDf || pieces.length <= 1, 'more than one chunk despite DF');
      check(reply.status.size === command.contexts.length, `${reply.status.size} contexts`);
      for (const [id, extents] of reply.status) {
        check(command.contexts.includes(id), `a status of context ${id}`);
        this.checkExtents(command, id, extents, check);
      }
    }
    this.pending.delete(cookie);
    command.onDone(error);
  }

  /**
   * Checks that the extents are nonempty and lie within the queried range, and passes each one to
   * the command's `onExtent`. Without REQ_ONE, the last extent may extend beyond the range. With
   * REQ_ONE, there must be exactly one extent.
   */
  private checkExtents(
    command: PendingCommand,
    id: number,
    extents: readonly { readonly length: number; readonly flags: number }[],
    check: (condition: boolean, message: string) => void,
  ): void {
    const isReqOne = (command.head.flags & COMMAND_FLAG.REQ_ONE) !== 0;
    check(isReqOne ? extents.length === 1 : extents.length > 0, `${extents.length} extents`);
    let { offset } = command.head;
    const end = offset + command.effectBytes;
    for (const [i, { length, flags }] of extents.entries()) {
      const mayOverrun = !isReqOne && i + 1 === extents.length;
      const isInside = length > 0 && offset < end && (mayOverrun || offset + length <= end);
      check(isInside, `an extent of ${length} bytes at ${offset}`);
      command.onExtent(id, offset, length, flags);
      offset += length;
    }
  }
}

/**
 * Copies the data and hole chunks into the request's buffer. Returns the lengths of the chunks that
 * cover the range contiguously from its start, so that a gap makes their sum too small.
 */
function assembleReadChunks(
  { head, data }: PendingCommand,
  chunks: readonly ParsedChunk[],
): readonly number[] {
  const pieces = chunks.flatMap(({ type, payload }) => {
    if (type === CHUNK.NONE) return [];
    const view = new DataView(payload.buffer, payload.byteOffset);
    const start = readU64(view, 0) - head.offset;
    const isHole = type === CHUNK.OFFSET_HOLE;
    const bytes = isHole ? view.getUint32(8) : payload.length - 8;
    if (start < 0 || start + bytes > head.lengthBytes) return [];
    if (isHole) data?.fill(0, start, start + bytes);
    else data?.set(payload.subarray(8), start);
    return [{ start, bytes }];
  });
  pieces.sort((chunk, other) => chunk.start - other.start);
  let end = 0;
  return pieces.flatMap(({ start, bytes }) => {
    if (start !== end || bytes === 0) return [];
    end += bytes;
    return [bytes];
  });
}
