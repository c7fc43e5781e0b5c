import { REPLY_STYLE, type ReplyStyle } from '../../../core/nbd/chunk.ts';
import { CHUNK, COMMAND, COMMAND_FLAG, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { readU64, type RequestHeader } from '../../../core/nbd/wire.ts';
import {
  cookieOf,
  ReplyReader,
  type SeenChunk,
  type SeenReply,
} from '../../support/nbd/reply-reader.ts';
import { badAnswer } from '../checkers/c1-answered-once.ts';

/** A request under way on a connection. */
export interface Asked {
  readonly head: Readonly<RequestHeader>;
  /** For messages. */
  readonly words: string;
  /** BLOCK_STATUS: ids of the contexts that have to answer. */
  readonly contexts: readonly number[];
  /** BLOCK_STATUS: the bytes asked about, where `head.lengthBytes` is that of a payload. */
  readonly effectBytes: number;
  /** Where the client's stream has the request's last byte. */
  endsAt: number;
  readonly data: Uint8Array | null;
  /** An error as NBD numbers them; 0: it is done. */
  done(error: number): void;
  extent(context: number, offset: number, bytes: number, flags: number): void;
}

const ERRORS: readonly number[] = Object.values(NBD_ERROR);

/** Holds each reply against what proto.md allows as an answer to what was asked (C1). */
export class Replies {
  readonly pending = new Map<number, Asked>();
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

  add(asked: Asked): void {
    this.pending.set(cookieOf(asked.head), asked);
  }

  read(bytes: Uint8Array): void {
    this.reader.give(bytes);
    for (const reply of this.reader.replies.splice(0)) this.judge(reply);
  }

  /** At the end of a stream: bytes of a reply that is not whole. */
  get hasPart(): boolean {
    return this.reader.unread > 0;
  }

  private judge(reply: SeenReply): void {
    const { cookie, error, chunks } = reply;
    const asked = this.pending.get(cookie);
    if (asked === undefined) badAnswer(this.name, `a reply to ${cookie}, which is not under way`);
    const { type, flags, offset } = asked.head;
    const hold = (isRight: boolean, otherwise: string): void => {
      if (!isRight) badAnswer(this.name, `${otherwise} for ${asked.words}`);
    };
    const hasChunks = this.style !== REPLY_STYLE.SIMPLE;
    const isRead = type === COMMAND.READ;
    const isStatus = type === COMMAND.BLOCK_STATUS;
    hold(chunks.length > 0 || !hasChunks || !(isRead || isStatus), 'a simple reply');
    const isExtended = this.style === REPLY_STYLE.EXTENDED;
    hold(!isExtended || chunks.every((one) => one.requestOffset === offset), 'another offset');
    const mayRefuse = type === COMMAND.WRITE_ZEROES && (flags & COMMAND_FLAG.FAST_ZERO) !== 0;
    const isDf = (flags & COMMAND_FLAG.DF) !== 0;
    const isKnown = ERRORS.includes(error);
    hold(isKnown && (error !== NBD_ERROR.ENOTSUP || mayRefuse), `error ${error}`);
    hold(error !== NBD_ERROR.EOVERFLOW || isDf, 'EOVERFLOW');
    const place = reply.errorOffset < 0 ? 0 : reply.errorOffset - offset;
    hold(place >= 0 && place <= asked.head.lengthBytes, `an error at ${reply.errorOffset}`);
    if (error === 0) {
      const pieces = isRead && hasChunks ? piecesOf(asked, chunks) : [reply.data.length];
      if (isRead && !hasChunks) asked.data?.set(reply.data);
      const bytes = pieces.reduce((sum, piece) => sum + piece, 0);
      hold(bytes === (isRead ? asked.head.lengthBytes : 0), `${bytes} bytes in their places`);
      hold(!isDf || pieces.length <= 1, 'more than one piece');
      hold(reply.status.size === asked.contexts.length, `${reply.status.size} contexts`);
      for (const [id, extents] of reply.status) {
        hold(asked.contexts.includes(id), `a status of context ${id}`);
        this.takeExtents(asked, id, extents, hold);
      }
    }
    this.pending.delete(cookie);
    asked.done(error);
  }

  /** They follow each other from the first byte asked about; only the last one may go beyond the last. */
  private takeExtents(
    asked: Asked,
    id: number,
    extents: readonly { readonly length: number; readonly flags: number }[],
    hold: (isRight: boolean, otherwise: string) => void,
  ): void {
    const isOne = (asked.head.flags & COMMAND_FLAG.REQ_ONE) !== 0;
    hold(isOne ? extents.length === 1 : extents.length > 0, `${extents.length} extents`);
    let { offset } = asked.head;
    const end = offset + asked.effectBytes;
    for (const [i, { length, flags }] of extents.entries()) {
      const mayGoOn = !isOne && i + 1 === extents.length;
      const isInside = length > 0 && offset < end && (mayGoOn || offset + length <= end);
      hold(isInside, `an extent of ${length} bytes at ${offset}`);
      asked.extent(id, offset, length, flags);
      offset += length;
    }
  }
}

/** Puts what was read where it belongs. The bytes of each piece that follows the one before it. */
function piecesOf({ head, data }: Asked, chunks: readonly SeenChunk[]): readonly number[] {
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
  pieces.sort((one, other) => one.start - other.start);
  let end = 0;
  return pieces.flatMap(({ start, bytes }) => {
    if (start !== end || bytes === 0) return [];
    end += bytes;
    return [bytes];
  });
}
