// The snapshot layer's own I/O, as tasks on top of dm-io.

import { ERRNO } from '../base/errno.ts';
import type { AllocateBytes } from '../base/ports.ts';
import { Pool } from '../base/pool.ts';
import type { SnapshotResult } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { BioVec } from '../block/bio.ts';
import { BufferRef, IoOrigin } from '../block/buffer-ref.ts';
import type { BlockDevice } from '../block/device.ts';
import { REQ_FLAG, REQ_OP, selectCopy, type ReqOp } from '../block/op.ts';
import { DmIoClient } from '../dm-io/client.ts';
import { MAX_REGIONS } from '../dm-io/region.ts';
import { DmIoRequest } from '../dm-io/request.ts';
import type { Task } from '../block/task.ts';
import { attempt, SnapshotError } from './task.ts';

/** META keeps the sync of a store write from also writing back the clients' unflushed data. */
export const DURABLE = REQ_FLAG.FUA | REQ_FLAG.META;
/** The default limit on the memory of one set of chunk buffers, unless a single chunk is larger. */
export const BATCH_BYTES = 8 * 2 ** 20;
/** Zeroing proceeds in steps of 64 MiB, so that it never locks a large range of the mirror. */
export const ZERO_STEP_SECTORS = 2 ** 17;
const ZERO_BUFFER_BYTES = 256 * 1024;

export interface Range {
  readonly sector: number;
  readonly sectors: number;
}

/** Memory for I/O, which is allocated on first use. */
export class IoBuffer {
  private readonly allocate: () => Uint8Array;
  private memory: Uint8Array | null = null;

  constructor(allocateBytes: AllocateBytes, lengthBytes: number) {
    this.allocate = () => allocateBytes(lengthBytes);
  }

  /** The memory. Do not keep it across I/O, because `replace` may exchange it. */
  get bytes(): Uint8Array {
    return (this.memory ??= this.allocate());
  }

  /** Moves the content to new memory, because a hung leg may still access the old memory. */
  replace(): void {
    const old = this.bytes;
    this.memory = null;
    this.bytes.set(old);
  }

  /** Returns true if the first `lengthBytes`, a multiple of 4, equal those of `other`. */
  equals(other: IoBuffer, lengthBytes: number): boolean {
    const mine = toView(this.bytes);
    const theirs = toView(other.bytes);
    for (let offset = 0; offset < lengthBytes; offset += 4) {
      if (mine.getInt32(offset, true) !== theirs.getInt32(offset, true)) return false;
    }
    return true;
  }

  isZero(): boolean {
    const view = toView(this.bytes);
    for (let offset = 0; offset < view.byteLength; offset += 4) {
      if (view.getInt32(offset, true) !== 0) return false;
    }
    return true;
  }
}

export function toView(bytes: Uint8Array): DataView {
  return new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
}

interface BufferOwner {
  readonly chunkSectors: number;
  readonly options: { readonly allocateBytes: AllocateBytes };
}

/** A set of buffers that hold one chunk each. */
export class ChunkBuffers {
  private readonly store: BufferOwner;
  private readonly maxCount: number;
  private readonly maxBytes: number;
  private chunkBytes = 0;
  private buffers: readonly IoBuffer[] = [];

  constructor(store: BufferOwner, maxCount = MAX_REGIONS, maxBytes = BATCH_BYTES) {
    this.store = store;
    this.maxCount = maxCount;
    this.maxBytes = maxBytes;
  }

  /** At least one buffer, of the store's current chunk size. */
  get list(): readonly IoBuffer[] {
    const { allocateBytes } = this.store.options;
    const chunkBytes = this.store.chunkSectors * SECTOR_SIZE;
    if (chunkBytes !== this.chunkBytes) {
      const length = Math.max(1, Math.min(this.maxCount, this.maxBytes / chunkBytes));
      this.chunkBytes = chunkBytes;
      this.buffers = Array.from({ length }, () => new IoBuffer(allocateBytes, chunkBytes));
    }
    return this.buffers;
  }
}

export function appendRange(ranges: Range[], sector: number, sectors: number): void {
  const last = ranges.at(-1);
  if (last === undefined || last.sector + last.sectors !== sector) ranges.push({ sector, sectors });
  else ranges[ranges.length - 1] = { sector: last.sector, sectors: last.sectors + sectors };
}

/** Returns true if the result is an I/O error with this errno. */
export function hasErrno(result: SnapshotResult<unknown>, errno: number): boolean {
  return !result.ok && result.failure.code === 'io-error' && result.failure.errno === errno;
}

function createIoOrigin({
  ignoresEarlierErrors,
}: Pick<IoOrigin, 'ignoresEarlierErrors'>): IoOrigin {
  const origin = new IoOrigin();
  origin.ignoresEarlierErrors = ignoresEarlierErrors;
  // A writeback error that the mirror reports to this layer has not reached any client yet.
  origin.closedUncleanly = true;
  return origin;
}

/** Performs I/O on one device. Every method throws an `io-error` failure if the I/O fails. */
export class DeviceIo {
  /** The number of reads that have failed for a reason other than corruption or a missing copy. */
  readErrors = 0;
  private readonly device: BlockDevice;
  private readonly client: DmIoClient;
  private readonly requests = new Pool(1, Infinity, () => new DmIoRequest());
  private readonly zeros: IoBuffer;
  /** The first flush also reports the writes that the previous daemon has lost. */
  private ioOrigin = createIoOrigin({ ignoresEarlierErrors: false });

  constructor(device: BlockDevice, allocateBytes: AllocateBytes) {
    this.device = device;
    this.client = new DmIoClient(device.loop);
    this.zeros = new IoBuffer(allocateBytes, ZERO_BUFFER_BYTES);
  }

  /** Makes `flush` report only later writeback errors. Call this when no earlier write awaits a flush. */
  ignoreEarlierErrors(): void {
    this.ioOrigin = createIoOrigin({ ignoresEarlierErrors: true });
  }

  /**
   * Reads into the start of a buffer, or of the concatenation of several. The mirror abandons a read
   * on a leg that is slow or hangs, and leaves the retry to the submitter. That can happen on several
   * legs in turn, so the read is repeated for as long as it is abandoned.
   *
   * The mirror verifies the read, because data that the layer copies gets a new checksum on all legs.
   * Corruption on one leg would otherwise spread to the others, where no scrub could find it.
   */
  *read(
    sector: number,
    sectors: number,
    into: IoBuffer | readonly IoBuffer[],
    flags: number = REQ_FLAG.VERIFY,
  ): Task {
    const buffers = into instanceof IoBuffer ? [into] : into;
    for (;;) {
      const bufferRef = new BufferRef(this.ioOrigin);
      const result = yield* attempt(
        this.submit(REQ_OP.READ, flags, [{ sector, sectors }], buffers, bufferRef),
      );
      if (result.ok) return;
      if (bufferRef.wasPinned) continue;
      if (!hasErrno(result, ERRNO.BAD_CHECKSUM) && !hasErrno(result, ERRNO.NO_SUCH_LEG))
        this.readErrors += 1;
      throw new SnapshotError(result.failure);
    }
  }

  /**
   * Reads the range from one leg of the mirror after the other, unverified, until `accept` returns true
   * for the content of `buffer`. This is for metadata, which has checksums of its own. Never fails.
   */
  *readCopies(sector: number, sectors: number, buffer: IoBuffer, accept: () => boolean): Task {
    for (let index = 0; index < MAX_REGIONS; index += 1) {
      const result = yield* attempt(this.read(sector, sectors, buffer, selectCopy(index)));
      if (result.ok ? accept() : hasErrno(result, ERRNO.NO_SUCH_LEG)) return;
    }
  }

  /** Writes the concatenation of `buffers` to up to 64 ranges, as one dm-io request. */
  *write(ranges: readonly Range[], buffers: readonly IoBuffer[], flags: number): Task {
    yield* this.submit(REQ_OP.WRITE, flags, ranges, buffers);
  }

  /** Discards up to 64 ranges, as one dm-io request. */
  *discard(ranges: readonly Range[]): Task {
    yield* this.submit(REQ_OP.DISCARD, REQ_FLAG.NONE, ranges, []);
  }

  *flush(): Task {
    yield* this.submit(REQ_OP.FLUSH, REQ_FLAG.NONE, [{ sector: 0, sectors: 0 }], []);
  }

  /** Zeroes the sectors [start, end). Writes zeros if the device cannot do that by itself. */
  *zero(start: number, end: number, flags: number): Task {
    for (let sector = start; sector < end; sector += ZERO_STEP_SECTORS) {
      const sectors = Math.min(ZERO_STEP_SECTORS, end - sector);
      const ranges = [{ sector, sectors }];
      if ((yield* attempt(this.submit(REQ_OP.WRITE_ZEROES, flags, ranges, []))).ok) continue;
      const length = Math.ceil((sectors * SECTOR_SIZE) / ZERO_BUFFER_BYTES);
      const buffers = new Array<IoBuffer>(length).fill(this.zeros);
      yield* this.write(ranges, buffers, flags & ~REQ_FLAG.NOUNMAP);
    }
  }

  /** A FUA write relies on no earlier write, and must not consume an error that `flush` has to report. */
  private chooseIoOrigin(flags: number): IoOrigin {
    return (flags & REQ_FLAG.FUA) === 0
      ? this.ioOrigin
      : createIoOrigin({ ignoresEarlierErrors: true });
  }

  private *submit(
    op: ReqOp,
    flags: number,
    ranges: readonly Range[],
    buffers: readonly IoBuffer[],
    bufferRef = new BufferRef(this.chooseIoOrigin(flags)),
  ): Task {
    const request = this.requests.get() ?? new DmIoRequest();
    request.op = op;
    request.flags = flags;
    request.bufferRef = bufferRef;
    const vecs = buffers.map(({ bytes }) => new BioVec(bytes, 0, bytes.length));
    request.memory.setVecs(vecs, vecs.length);
    request.clearRegions();
    let memorySector = 0;
    for (const { sector, sectors } of ranges) {
      request.addRegion(this.device, sector, sectors, memorySector);
      if (buffers.length > 0) memorySector += sectors;
    }
    yield (resume) => {
      request.owner = {
        dmIoDone(): void {
          resume.complete();
        },
      };
      this.client.submit(request);
    };
    if (request.hasAbandonedIo) for (const buffer of new Set(buffers)) buffer.replace();
    request.hasAbandonedIo = false;
    const failed = request.regions.find((_, i) => request.errorBits.test(i));
    this.requests.put(request);
    if (failed !== undefined) throw new SnapshotError({ code: 'io-error', errno: failed.error });
  }
}
