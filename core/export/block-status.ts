import { assert } from '../base/assert.ts';
import { sectorsToBytes, sectorsCeil, sectorsFloor } from '../base/units.ts';
import type { Arena } from '../block/arena.ts';
import type { BlockDevice } from '../block/device.ts';
import { Extent, EXTENT_FLAG } from '../block/extent.ts';
import type { NegotiatedOptions } from '../nbd/negotiated.ts';
import {
  chunkHeaderBytes,
  ChunkHeader,
  extentBytes,
  MAX_COMPACT_EXTENT,
  REPLY_STYLE,
  statusChunkType,
  statusHeaderBytes,
  writeChunk,
  writeExtent,
  type ReplyStyle,
} from '../nbd/chunk.ts';
import { CHUNK_FLAG, COMMAND_FLAG } from '../nbd/proto.ts';
import { readU64 } from '../nbd/wire.ts';
import type { Export } from './export.ts';
import { REJECTION } from './rejections.ts';
import { BLOCK_STATUS_REPLY_BYTES, type ExportRequest } from './request.ts';
import { isWithinExport } from './validate.ts';

/**
 * Questions to the device for one context of a reply, each of which it answers in a bounded time. Without an end
 * to them one request would hold up the thread for the whole device. The client asks again for what is missing.
 */
const MAX_LOOKUPS = 64;

/** Contexts by bit; ids are the same numbers. Export.contexts has their names, in this order. */
const ALLOCATION_BIT = 1;
const MIRROR_BIT = 2;

/** u64 effect length before the ids in the payload of BLOCK_STATUS. */
const EFFECT_BYTES = 8;
const ID_BYTES = 4;

/**
 * Answers BLOCK_STATUS for one connection ("NBD_REPLY_TYPE_BLOCK_STATUS"): a chunk for each context, each
 * of neighbouring extents that differ, from the offset asked for to at most its end.
 */
export class BlockStatusHandler {
  private readonly style: ReplyStyle;
  private readonly contexts: number;
  private readonly view: DataView;
  private readonly extent = new Extent();
  private readonly chunk = new ChunkHeader();
  // The question, kept here so that asking allocates nothing.
  private offset = 0;
  private effectBytes = 0;
  private requestedContexts = 0;
  private isReqOne = false;

  constructor(negotiated: NegotiatedOptions, arena: Arena) {
    this.style = negotiated.style;
    this.contexts = negotiated.contexts;
    this.view = new DataView(arena.bytes.buffer, arena.bytes.byteOffset, arena.bytes.length);
  }

  /** Writes the reply into the request's slot, or refuses it. */
  handle(request: ExportRequest, target: Export): void {
    this.offset = request.offset;
    this.effectBytes = request.lengthBytes;
    this.requestedContexts = this.contexts;
    this.isReqOne = (request.flags & COMMAND_FLAG.REQ_ONE) !== 0;
    if (this.style === REPLY_STYLE.EXTENDED && !this.readPayload(request)) {
      request.reject(REJECTION.BAD_CONTEXTS);
    } else if (this.effectBytes === 0) {
      request.reject(REJECTION.NO_RANGE);
    } else if (!isWithinExport(target, this.offset, this.effectBytes)) {
      request.reject(REJECTION.READ_PAST_END);
    } else {
      request.statusBytes = this.writeChunks(target.device, request);
    }
  }

  /** "BLOCK_STATUS_PAYLOAD": the ids of some of the selected contexts, each once. False: they are not. */
  private readPayload(request: ExportRequest): boolean {
    if ((request.flags & COMMAND_FLAG.PAYLOAD_LEN) === 0) return true;
    const end = request.lengthBytes;
    if (end <= EFFECT_BYTES || (end - EFFECT_BYTES) % ID_BYTES !== 0) return false;
    this.effectBytes = readU64(this.view, request.slot);
    this.requestedContexts = 0;
    for (let at = EFFECT_BYTES; at < end; at += ID_BYTES) {
      const id = this.view.getUint32(request.slot + at);
      const bit = id >= 1 && id <= 2 ? id : 0;
      if ((this.contexts & bit) === 0 || (this.requestedContexts & bit) !== 0) return false;
      this.requestedContexts |= bit;
    }
    return true;
  }

  /** Returns the bytes written into the request's slot. */
  private writeChunks(device: BlockDevice, request: ExportRequest): number {
    const at = request.slot;
    let end = at;
    for (let bit = ALLOCATION_BIT; bit <= MIRROR_BIT; bit *= 2) {
      if ((this.requestedContexts & bit) === 0) continue;
      const isLast = this.requestedContexts < 2 * bit;
      const from = end;
      const head = from + chunkHeaderBytes(this.style);
      end = this.writeContent(device, bit, head);
      this.writeHeader(request, isLast, from, end - head);
    }
    assert(
      end > at && end <= at + BLOCK_STATUS_REPLY_BYTES,
      'the block status reply exceeds its buffer',
    );
    return end - at;
  }

  private writeHeader(
    request: ExportRequest,
    isLast: boolean,
    at: number,
    lengthBytes: number,
  ): void {
    const { style, chunk } = this;
    chunk.type = statusChunkType(style);
    chunk.flags = isLast ? CHUNK_FLAG.DONE : 0;
    chunk.cookieHigh = request.cookieHigh;
    chunk.cookieLow = request.cookieLow;
    chunk.offsetHigh = request.offsetHigh;
    chunk.offsetLow = request.offsetLow;
    chunk.lengthBytes = lengthBytes;
    writeChunk(this.view, at, style, chunk);
  }

  private writeContent(device: BlockDevice, bit: number, at: number): number {
    const first = at + statusHeaderBytes(this.style);
    const end = this.writeExtents(device, bit, first);
    // The bits of the contexts are 1 and 2, and so are their ids.
    this.view.setUint32(at, bit);
    if (this.style === REPLY_STYLE.EXTENDED) {
      this.view.setUint32(at + 4, (end - first) / extentBytes(this.style));
    }
    return end;
  }

  /**
   * Returns where the last extent ends. Runs that are alike become one extent. What was not looked at is left
   * out, which the protocol allows where looking is "too resource-intensive": the client asks again.
   */
  private writeExtents(device: BlockDevice, bit: number, first: number): number {
    const size = extentBytes(this.style);
    const maxExtentBytes = this.style === REPLY_STYLE.EXTENDED ? Infinity : MAX_COMPACT_EXTENT;
    const rangeEnd = this.offset + this.effectBytes;
    let from = this.offset;
    let to = this.lookUpExtent(device, bit, from, rangeEnd);
    let flags = this.extent.flags;
    let at = first;
    for (let lookups = 1; ; lookups += 1) {
      const isLast = to >= rangeEnd || lookups === MAX_LOOKUPS;
      const next = isLast ? to : this.lookUpExtent(device, bit, to, rangeEnd);
      if (!isLast && this.extent.flags === flags && next - from <= maxExtentBytes) {
        to = next;
        continue;
      }
      writeExtent(this.view, at, this.style, Math.min(to - from, maxExtentBytes), flags);
      at += size;
      if (isLast || this.isReqOne || to - from > maxExtentBytes) return at;
      from = to;
      to = next;
      flags = this.extent.flags;
    }
  }

  /** Where the run that begins at `from` ends, in bytes, at most `rangeEnd`; `run.flags` is its kind. */
  private lookUpExtent(device: BlockDevice, bit: number, from: number, rangeEnd: number): number {
    const sector = sectorsFloor(from);
    const sectors = sectorsCeil(rangeEnd) - sector;
    if (bit === MIRROR_BIT) device.getMirrorState!(sector, sectors, this.extent);
    else if (device.getAllocation === undefined) this.extent.set(sectors, EXTENT_FLAG.DATA);
    else device.getAllocation(sector, sectors, this.extent);
    assert(
      this.extent.sectors > 0 && this.extent.sectors <= sectors,
      'an extent lies outside the requested range',
    );
    return Math.min(sectorsToBytes(sector + this.extent.sectors), rangeEnd);
  }
}
