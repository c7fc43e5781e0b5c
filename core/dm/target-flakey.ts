/*
 * The `flakey` target, which simulates an intermittently failing disk, like the kernel's dm-flakey:
 *
 *     flakey DEV OFFSET UP DOWN [#FEATURE_ARGS FEATURE_ARG...]
 *
 * The target acts as a linear mapping for UP seconds, injects faults for DOWN seconds, and then
 * repeats the cycle. The features (see flakey-args.ts) select the faults: failing reads, failing or
 * silently dropping writes, or corrupting data. The write features also apply to flushes, discards
 * and write-zeroes.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Prng } from '../base/prng.ts';
import type { Clock } from '../base/ports.ts';
import { sectorsToBytes } from '../base/units.ts';
import { BioVec, type Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { stackLimits } from '../block/limits.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { hasData, REQ_OP } from '../block/op.ts';
import type { DmIoRequest } from '../dm-io/request.ts';
import { formatFlakey, parseFlakey, PROBABILITY_BASE, type FlakeyArgs } from './flakey-args.ts';
import { LinearRoute, Remapper, type Route } from './remap.ts';
import type { Target, TargetEnvironment, TargetType } from './target.ts';

/** Parses a `flakey` table line and builds the target. */
export const flakeyTargetType: TargetType = {
  name: 'flakey',
  version: [1, 5, 0],
  parse(startSector, sectors, words) {
    const args = parseFlakey(words);
    const reference = { path: args.path, startSector: args.startSector, sectors, writable: true };
    return {
      type: flakeyTargetType,
      devices: [reference],
      build: ([device], environment) => {
        assert(device !== undefined, 'flakey requires one device');
        return new FlakeyTarget(startSector, args, device, environment);
      },
    };
  },
};

class FlakeyTarget implements Target {
  readonly type = flakeyTargetType;
  readonly limits: QueueLimits;
  private readonly args: FlakeyArgs;
  private readonly loop: Loop;
  private readonly clock: Clock;
  private readonly startMs: number;
  private readonly prng: Prng;
  private readonly passthrough: Remapper;
  private readonly corrupting: Remapper;

  constructor(
    startSector: number,
    args: FlakeyArgs,
    device: BlockDevice,
    { loop, clock }: TargetEnvironment,
  ) {
    this.limits = stackLimits([device.limits]);
    this.args = args;
    this.loop = loop;
    this.clock = clock;
    this.startMs = clock.nowMs();
    this.prng = new Prng(Math.floor(this.startMs));
    const delta = args.startSector - startSector;
    this.passthrough = new Remapper(loop, new LinearRoute(device, delta));
    this.corrupting = new Remapper(loop, new CorruptingRoute(device, delta, args, this.prng));
  }

  /**
   * Forwards the bio unchanged during an up interval. During a down interval, the features decide:
   *
   * - With `error_reads`, a read fails with EIO.
   * - With `drop_writes`, any bio other than a read succeeds without I/O.
   * - With `error_writes`, any bio other than a read fails with EIO.
   * - A bio to which none of these applies is forwarded, and its data may be corrupted.
   */
  map(bio: Bio): void {
    if (!this.isDown()) {
      this.passthrough.map(bio);
    } else if (bio.op === REQ_OP.READ) {
      if (this.args.errorReads) this.completeBio(bio, ERRNO.EIO);
      else this.corrupting.map(bio);
    } else if (this.args.dropWrites) {
      this.completeBio(bio, ERRNO.OK);
    } else if (this.args.errorWrites) {
      this.completeBio(bio, ERRNO.EIO);
    } else {
      this.corrupting.map(bio);
    }
  }

  table(): string {
    return formatFlakey(this.args);
  }

  status(): string {
    return '';
  }

  /** Completes the bio with `errno` through the loop, without sending the bio to the device. */
  private completeBio(bio: Bio, errno: number): void {
    bio.error = errno;
    this.loop.defer(bio);
  }

  /** Returns true during a down interval. The first cycle starts when the target is constructed. */
  private isDown(): boolean {
    const { upSeconds, downSeconds } = this.args;
    const seconds = Math.floor((this.clock.nowMs() - this.startMs) / 1000);
    return seconds % (upSeconds + downSeconds) >= upSeconds;
  }
}

/**
 * A linear mapping that corrupts data. A write is corrupted in a copy of the payload. A read is
 * corrupted in place after it succeeds.
 */
class CorruptingRoute implements Route {
  private readonly linear: LinearRoute;
  private readonly args: FlakeyArgs;
  private readonly prng: Prng;

  constructor(device: BlockDevice, sectorDelta: number, args: FlakeyArgs, prng: Prng) {
    this.linear = new LinearRoute(device, sectorDelta);
    this.args = args;
    this.prng = prng;
  }

  /**
   * Adds the bio's range on the underlying device to the request. If a write is to be corrupted,
   * also replaces the request's memory with a corrupted copy, because the original buffer may be
   * shared with another leg of a mirror.
   */
  addRegions(bio: Bio, request: DmIoRequest): void {
    this.linear.addRegions(bio, request);
    if (bio.op !== REQ_OP.WRITE) return;
    const corruptions = this.pickCorruptions(bio, 'w', this.args.randomWriteCorrupt);
    if (corruptions.length === 0) return;
    const copy = copyPayload(bio);
    for (const { at, value } of corruptions) copy[at] = value(copy[at] ?? 0);
    request.memory.setVecs([new BioVec(copy, 0, copy.length)], 1);
  }

  /** Corrupts the selected bytes of a successful read in place. */
  onCompleted(bio: Bio): void {
    if (bio.op !== REQ_OP.READ || bio.error !== 0) return;
    for (const { at, value } of this.pickCorruptions(bio, 'r', this.args.randomReadCorrupt)) {
      const location = locateByte(bio, at);
      if (location !== null) location.page[location.at] = value(location.page[location.at] ?? 0);
    }
  }

  /**
   * Returns the bytes to corrupt in this bio, at most two:
   *
   * - Byte N of the feature `corrupt_bio_byte N r|w VALUE FLAGS`, if `r|w` equals `direction`,
   *   FLAGS is 0 and the bio has at least N bytes.
   * - A random byte, with a chance of `probability` out of PROBABILITY_BASE.
   */
  private pickCorruptions(
    bio: Bio,
    direction: 'r' | 'w',
    probability: number,
  ): readonly Corruption[] {
    if (!hasData(bio.op)) return [];
    const bytes = sectorsToBytes(bio.sectors);
    const corruptions: Corruption[] = [];
    const fixed = this.args.corruptByte;
    if (fixed?.direction === direction && fixed.flags === 0 && fixed.nth <= bytes) {
      corruptions.push({ at: fixed.nth - 1, value: () => fixed.value });
    }
    if (probability > 0 && this.randomBelow(PROBABILITY_BASE) < probability) {
      const flip = 1 + this.randomBelow(255);
      corruptions.push({ at: this.randomBelow(bytes), value: (byte) => byte ^ flip });
    }
    return corruptions;
  }

  private randomBelow(limit: number): number {
    return Math.floor((this.prng.u32() / 2 ** 32) * limit);
  }
}

/** One byte to corrupt. `value` computes the new byte from the old one. */
interface Corruption {
  /** The byte offset within the bio's data. */
  readonly at: number;
  readonly value: (byte: number) => number;
}

function copyPayload(bio: Bio): Uint8Array {
  const copy = new Uint8Array(sectorsToBytes(bio.sectors));
  let done = 0;
  for (let i = 0; i < bio.vecCount && done < copy.length; i += 1) {
    const vec = bio.vecs[i];
    assert(vec !== undefined, 'the vector count of a bio exceeds its vectors');
    const length = Math.min(vec.length, copy.length - done);
    copy.set(vec.page.subarray(vec.offset, vec.offset + length), done);
    done += length;
  }
  return copy;
}

/**
 * Returns the buffer and index that hold byte `at` of the bio's data, or null if `at` is beyond the
 * bio's vectors.
 */
function locateByte(
  bio: Bio,
  at: number,
): { readonly page: Uint8Array; readonly at: number } | null {
  let before = 0;
  for (let i = 0; i < bio.vecCount; i += 1) {
    const vec = bio.vecs[i];
    if (vec === undefined) return null;
    if (at < before + vec.length) return { page: vec.page, at: vec.offset + at - before };
    before += vec.length;
  }
  return null;
}
