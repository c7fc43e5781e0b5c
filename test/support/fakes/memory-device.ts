/*
 * An in-memory block device with fault injection, which unit tests use as a mirror leg or as the
 * device behind an NBD export. Completion callbacks are queued on a Loop, and a "turn" is one run
 * of that loop.
 */

import type { Prng } from '../util/prng.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS, type QueueLimits } from '../../../core/block/limits.ts';
import type { Completion, Loop } from '../../../core/block/loop.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';

export interface MemoryDeviceOptions {
  readonly loop: Loop;
  readonly sectors: number;
  readonly name?: string;
  readonly limits?: Partial<QueueLimits>;
  /**
   * If `prng` and `maxDelayTurns` are both given, each bio takes effect after a random delay of 0
   * to `maxDelayTurns` extra runs of the loop, so bios complete out of order as on a real device.
   * Otherwise a bio takes effect in `submit` and completes in the next run of the loop.
   */
  readonly prng?: Prng;
  readonly maxDelayTurns?: number;
}

/** A copy of a bio's fields. The bio itself cannot be kept, because its owner reuses it. */
export interface RecordedBio {
  readonly op: ReqOp;
  readonly flags: number;
  readonly sector: number;
  readonly sectors: number;
}

interface DelayedBio {
  readonly bio: Bio;
  turns: number;
}

/**
 * A block device (see core/block/device.ts) that stores its data in memory. A test can make the
 * device delay, reorder, stall or fail bios. A failed bio changes no data.
 */
export class MemoryDevice implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits: QueueLimits;
  readonly loop: Loop;
  /** The device's content. Tests may read and modify it directly. */
  readonly bytes: Uint8Array;
  /** The number of submitted bios that the device has not completed yet. */
  inFlight = 0;
  /** If a test assigns an array, the fields of every submitted bio are appended to the array. */
  recorded: RecordedBio[] | undefined;
  /** Called in `submit` for each valid bio. Returns the errno to fail the bio with, or 0. */
  fault: (bio: Bio) => number = () => 0;

  private readonly prng: Prng | undefined;
  private readonly maxDelayTurns: number;
  private pending: DelayedBio[] = [];
  private stalled: Bio[] | undefined;
  private ticking = false;
  private readonly tick: Completion = { complete: () => this.runTurn() };

  constructor(options: MemoryDeviceOptions) {
    this.name = options.name ?? 'memory';
    this.sectors = options.sectors;
    this.limits = { ...DEFAULT_LIMITS, ...options.limits };
    this.loop = options.loop;
    this.bytes = new Uint8Array(sectorsToBytes(options.sectors));
    this.prng = options.prng;
    this.maxDelayTurns = options.maxDelayTurns ?? 0;
  }

  /**
   * Accepts a bio and decides at once whether it fails, because it is invalid or because `fault`
   * says so. The bio is then stalled, delayed or executed immediately. Its callback never runs
   * inside this call.
   */
  submit(bio: Bio): void {
    this.inFlight += 1;
    this.recorded?.push({ op: bio.op, flags: bio.flags, sector: bio.sector, sectors: bio.sectors });
    bio.error = bioError(this, bio);
    if (bio.error === 0) bio.error = this.fault(bio);
    if (this.stalled !== undefined) {
      this.stalled.push(bio);
    } else if (this.prng !== undefined && this.maxDelayTurns > 0) {
      this.pending.push({ bio, turns: this.prng.between(0, this.maxDelayTurns) });
      this.startTicking();
    } else {
      this.finish(bio);
    }
  }

  /** Stalls the device: new bios neither take effect nor complete until `release` is called. */
  stall(): void {
    this.stalled ??= [];
  }

  get stalledCount(): number {
    return this.stalled?.length ?? 0;
  }

  /**
   * Executes the `count` oldest stalled bios and queues their completions, while the device stays
   * stalled. Without `count`, executes all of them and ends the stall.
   */
  release(count = Infinity): void {
    const stalled = this.stalled ?? [];
    for (const bio of stalled.splice(0, Math.min(count, stalled.length))) this.finish(bio);
    if (count === Infinity) this.stalled = undefined;
  }

  /** Fails all stalled bios with `errno` and ends the stall. */
  failStalled(errno: number): void {
    for (const bio of this.stalled ?? []) bio.error = errno;
    this.release();
  }

  /** Performs the bio's I/O unless the bio has failed, and queues its completion on the loop. */
  private finish(bio: Bio): void {
    if (bio.error === 0) this.transfer(bio);
    this.inFlight -= 1;
    this.loop.defer(bio);
  }

  /**
   * Applies a bio to the device's content, or copies the content into the buffers of a read. A
   * FLUSH does nothing, and a DISCARD zeroes its range only if `limits.discardZeroes` is set.
   */
  private transfer(bio: Bio): void {
    const start = sectorsToBytes(bio.sector);
    const end = start + sectorsToBytes(bio.sectors);
    if (bio.op === REQ_OP.FLUSH) return;
    if (bio.op === REQ_OP.WRITE_ZEROES || bio.op === REQ_OP.DISCARD) {
      if (bio.op === REQ_OP.WRITE_ZEROES || this.limits.discardZeroes)
        this.bytes.fill(0, start, end);
      return;
    }
    let offset = start;
    for (let i = 0; i < bio.vecCount && offset < end; i += 1) {
      const vec = bio.vecs[i];
      if (vec === undefined) throw new Error('a bio has fewer segments than its vecCount');
      const length = Math.min(vec.length, end - offset);
      const memory = vec.page.subarray(vec.offset, vec.offset + length);
      if (memory.length !== length) throw new Error('a segment of a bio ends outside its page');
      if (bio.op === REQ_OP.READ) memory.set(this.bytes.subarray(offset, offset + length));
      else this.bytes.set(memory, offset);
      offset += length;
    }
    if (offset !== end) throw new Error('a bio has less memory than sectors');
  }

  /** Schedules `runTurn` for the next run of the loop, unless it is already scheduled. */
  private startTicking(): void {
    if (this.ticking) return;
    this.ticking = true;
    this.loop.defer(this.tick);
  }

  /**
   * Completes the delayed bios that are due, in random order, and counts down the others. Schedules
   * itself again while delayed bios remain.
   */
  private runTurn(): void {
    this.ticking = false;
    const due = this.pending.filter(({ turns }) => turns === 0);
    this.pending = this.pending.filter(({ turns }) => turns > 0);
    for (const pending of this.pending) pending.turns -= 1;
    this.prng?.shuffle(due);
    for (const { bio } of due) this.finish(bio);
    if (this.pending.length > 0) this.startTicking();
  }
}
