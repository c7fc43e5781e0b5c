/*
 * The `striped` target (RAID 0), like the kernel's dm-stripe:
 *
 *     striped #STRIPES CHUNK_SECTORS {DEV OFFSET}...
 *
 * The target is divided into chunks, which are assigned to the devices in round-robin order. As in
 * the kernel, a "stripe" is one of those devices. A row is a group of consecutive chunks, one on
 * each stripe.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { MAX_REGIONS } from '../base/error-bits.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { stackLimits } from '../block/limits.ts';
import type { QueueLimits } from '../block/limits.ts';
import { hasData, REQ_OP } from '../block/op.ts';
import type { DmIoRequest } from '../dm-io/request.ts';
import { escapeWord, parseCount, parseSectors } from './args.ts';
import { Remapper, type Route } from './remap.ts';
import { TableError } from './target.ts';
import type { DeviceReference, Target, TargetEnvironment, TargetType } from './target.ts';

const USAGE = '#STRIPES CHUNK_SECTORS {DEV OFFSET}...';

interface StripedArgs {
  readonly chunkSectors: number;
  readonly stripes: readonly DeviceReference[];
}

/** Parses a `striped` table line and builds the target. */
export const stripedTargetType: TargetType = {
  name: 'striped',
  version: [1, 6, 0],
  parse(startSector, sectors, words) {
    const args = parseStriped(sectors, words);
    return {
      type: stripedTargetType,
      devices: args.stripes,
      build: (devices, environment) => new StripedTarget(startSector, args, devices, environment),
    };
  },
};

/**
 * Parses the arguments for a target of `sectors` sectors.
 *
 * @throws TableError if an argument is invalid or the target is not a whole number of rows.
 */
function parseStriped(sectors: number, words: readonly string[]): StripedArgs {
  const [countWord, chunkWord, ...rest] = words;
  if (countWord === undefined || chunkWord === undefined) {
    throw new TableError(`striped takes ${USAGE}`);
  }
  const count = parseCount(countWord, 'the number of stripes');
  if (count < 1 || count > MAX_REGIONS) {
    throw new TableError(`striped needs 1 to ${MAX_REGIONS} stripes, got ${count}`);
  }
  const chunkSectors = parseSectors(chunkWord, 'the chunk size');
  if (chunkSectors === 0) throw new TableError('the chunk size must be at least 1 sector');
  if (rest.length !== 2 * count) {
    throw new TableError(
      `striped with ${count} stripes needs ${count} DEV OFFSET pairs ` +
        `(${2 * count} arguments), got ${rest.length}`,
    );
  }
  if (sectors % (count * chunkSectors) !== 0) {
    throw new TableError(
      `the length ${sectors} is not a multiple of ${count} stripes times ${chunkSectors} sectors`,
    );
  }
  const stripes = Array.from({ length: count }, (_, i) => {
    const path = rest[2 * i] ?? '';
    const startSector = parseSectors(rest[2 * i + 1] ?? '', `the offset on ${path}`);
    return { path, startSector, sectors: sectors / count, writable: true };
  });
  return { chunkSectors, stripes };
}

/**
 * Maps a sector, counted from the start of the target, as follows:
 *
 *     chunk  = floor(sector / chunkSectors)
 *     stripe = chunk mod stripeCount
 *     row    = floor(chunk / stripeCount)
 *
 * The sector is in chunk number `row` of that stripe. `maxIoSectors` is the chunk size, which makes
 * the mapped device split reads and writes at chunk boundaries.
 */
class StripedTarget implements Target, Route {
  readonly type = stripedTargetType;
  readonly limits: QueueLimits;
  readonly maxIoSectors: number;
  private readonly startSector: number;
  private readonly stripes: readonly DeviceReference[];
  private readonly devices: readonly BlockDevice[];
  private readonly remapper: Remapper;
  /** The number of failed reads and writes on each stripe. */
  private readonly errors: number[];

  /**
   * @throws TableError if the chunk size is not a multiple of the largest logical block size of the
   *   devices.
   */
  constructor(
    startSector: number,
    { chunkSectors, stripes }: StripedArgs,
    devices: readonly BlockDevice[],
    environment: TargetEnvironment,
  ) {
    this.limits = stackLimits(devices.map((device) => device.limits));
    const blockSectors = this.limits.logicalBlockSize / 512;
    if (chunkSectors % blockSectors !== 0) {
      throw new TableError(
        `the chunk size (${chunkSectors} sectors) is not a multiple of the largest logical ` +
          `block size of the underlying devices (${blockSectors} sectors)`,
      );
    }
    this.maxIoSectors = chunkSectors;
    this.startSector = startSector;
    this.stripes = stripes;
    this.devices = devices;
    this.errors = stripes.map(() => 0);
    this.remapper = new Remapper(environment.loop, this);
  }

  map(bio: Bio): void {
    this.remapper.map(bio);
  }

  /**
   * Adds the device ranges for a bio to the dm-io request: an empty range on every stripe for a
   * FLUSH, and a range on a single stripe for a READ or WRITE. A DISCARD or WRITE_ZEROES gets one
   * range per stripe, which is empty if the bio does not touch that stripe.
   */
  addRegions(bio: Bio, request: DmIoRequest): void {
    if (bio.op === REQ_OP.FLUSH) {
      for (const device of this.devices) request.addRegion(device, 0, 0);
      return;
    }
    const start = bio.sector - this.startSector;
    if (hasData(bio.op)) {
      const chunk = Math.floor(start / this.maxIoSectors);
      const i = chunk % this.stripes.length;
      request.addRegion(this.getStripeDevice(i), this.mapSector(start, i), bio.sectors);
      return;
    }
    // Add at most one region per stripe. A DISCARD or WRITE_ZEROES may span many chunks, but those
    // chunks form one contiguous range on each stripe.
    for (let i = 0; i < this.stripes.length; i += 1) {
      const from = this.toStripeOffset(start, i);
      const to = this.toStripeOffset(start + bio.sectors, i);
      const { startSector } = this.stripes[i] ?? { startSector: 0 };
      request.addRegion(this.getStripeDevice(i), startSector + from, to - from);
    }
  }

  /** Counts a failed READ or WRITE against its stripe, unless the error is EOPNOTSUPP. */
  onCompleted(bio: Bio): void {
    if (bio.error === 0 || bio.error === ERRNO.EOPNOTSUPP || !hasData(bio.op)) return;
    const chunk = Math.floor((bio.sector - this.startSector) / this.maxIoSectors);
    const i = chunk % this.stripes.length;
    this.errors[i] = (this.errors[i] ?? 0) + 1;
  }

  table(): string {
    const stripes = this.stripes.map(
      ({ path, startSector }) => `${escapeWord(path)} ${startSector}`,
    );
    return `${stripes.length} ${this.maxIoSectors} ${stripes.join(' ')}`;
  }

  /**
   * Returns the kernel's status format, `#STRIPES DEV... 1 LETTERS`, with one letter per stripe: A
   * (alive), or D (dead) once a read or write has failed. A dead stripe still receives I/O.
   */
  status(): string {
    const paths = this.stripes.map(({ path }) => escapeWord(path)).join(' ');
    const letters = this.errors.map((count) => (count === 0 ? 'A' : 'D')).join('');
    return `${this.stripes.length} ${paths} 1 ${letters}`;
  }

  private getStripeDevice(i: number): BlockDevice {
    const device = this.devices[i];
    assert(device !== undefined, 'a stripe without a device');
    return device;
  }

  /**
   * Returns the sector on the device of stripe `i` for the target-relative sector `start`, which
   * must belong to that stripe.
   */
  private mapSector(start: number, i: number): number {
    return (this.stripes[i]?.startSector ?? 0) + this.toStripeOffset(start, i);
  }

  /**
   * Returns the offset of the target-relative `sector` within stripe `i`. If the sector belongs to
   * another stripe, returns the offset of the next chunk that belongs to stripe `i`.
   */
  private toStripeOffset(sector: number, i: number): number {
    const chunk = Math.floor(sector / this.maxIoSectors);
    const row = Math.floor(chunk / this.stripes.length);
    const stripe = chunk % this.stripes.length;
    if (stripe === i) return row * this.maxIoSectors + (sector % this.maxIoSectors);
    return (stripe > i ? row + 1 : row) * this.maxIoSectors;
  }
}
