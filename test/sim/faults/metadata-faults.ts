/*
 * Injects faults into the metadata area (superblocks, bitmaps and checksums) of simulated legs.
 *
 * `options.atlas` is the run's fault mode: no errors (`calm`), only recoverable read errors
 * (`latent`), any fault except on one leg called the anchor (`anchor`), or any fault on any leg
 * (`broken`).
 */

import { Prng } from '../../support/util/prng.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { isWriteOp } from '../../../core/block/op.ts';
import {
  locateBitmap,
  computeBitmapLayout,
  SUPERBLOCK_SECTORS,
  locateSuperblocks,
  UNIT_SECTORS,
} from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import type { SimDisk } from '../devices/disk.ts';
import type { FaultKind } from './disk-faults.ts';
import type { SimOptions } from '../harness/options.ts';

/**
 * The delays for metadata I/O. For comparison, ordinary requests take at most 20,000 microseconds.
 */
const DELAYS_US = [50_000, 300_000, 900_000, 20_000_000] as const;
const MAX_SHORT_DELAY_US = 900_000;
/** The maximum number of events between a metadata write and the crash that it triggers. */
const MAX_EVENTS_TO_CRASH = 14;

interface MetadataRange {
  readonly name: string;
  readonly first: number;
  readonly last: number;
}

/**
 * Injects transient and permanent I/O errors, bad blocks and long delays, and schedules crashes
 * shortly after metadata writes.
 *
 * Legs that must remain usable get delays but no errors. These are the anchor in `anchor` mode, and
 * all legs in the `calm` and `latent` modes.
 */
export class MetadataFaults {
  private readonly options: SimOptions;
  private readonly disks: readonly SimDisk[];
  private readonly prng: Prng;
  /** The number of events until the scheduled crash, or 0 if none is scheduled. */
  private eventsUntilCrash = 0;

  constructor(options: SimOptions, disks: readonly SimDisk[]) {
    this.options = options;
    this.disks = disks;
    this.prng = new Prng(options.seed + 2 ** 51);
  }

  /**
   * Occasionally injects a fault. Returns a description for the trace, or null if nothing was
   * injected.
   */
  maybeInjectFault(): string | null {
    const { metaFaultEvery, atlas, anchor } = this.options;
    if (metaFaultEvery === 0 || !this.prng.ratio(1, metaFaultEvery)) return null;
    const leg = this.prng.below(this.disks.length);
    const isProtected =
      atlas === 'calm' || atlas === 'latent' || (atlas === 'anchor' && leg === anchor);
    return isProtected ? this.injectDelay(leg) : this.injectFault(leg);
  }

  /**
   * Occasionally schedules a crash if the bio writes metadata, so that crashes often interrupt a
   * sequence of metadata writes. Does nothing if a crash is already scheduled. The caller performs
   * the crash when `tickCrashCountdown` returns true.
   */
  onBioSubmitted(bio: Bio, metadataStart: number): void {
    if (this.eventsUntilCrash > 0 || bio.sector < metadataStart || !isWriteOp(bio.op)) return;
    if (this.prng.below(1000) < this.options.metaCrashPermille) {
      this.eventsUntilCrash = 1 + this.prng.below(MAX_EVENTS_TO_CRASH);
    }
  }

  /** Counts one event, and returns true if the daemon must crash now. */
  tickCrashCountdown(): boolean {
    if (this.eventsUntilCrash === 0) return false;
    this.eventsUntilCrash -= 1;
    return this.eventsUntilCrash === 0;
  }

  /**
   * Adds a write error, a read error, bad blocks or a delay to a random part of the leg's metadata,
   * and returns a description. Bad blocks never cover both superblock copies at once.
   */
  private injectFault(leg: number): string {
    const { prng } = this;
    const { faults, name } = at(this.disks, leg);
    const kind = prng.pick(['write', 'write', 'write', 'read', 'latent', 'stuck'] as const);
    if (kind === 'stuck') return this.injectDelay(leg);
    const range = this.pickRange(leg, kind === 'latent');
    if (kind === 'latent') {
      faults.addBadBlocks(range.first, range.last);
    } else {
      const errno = kind === 'write' && prng.ratio(1, 4) ? ERRNO.ENOSPC : ERRNO.EIO;
      const remaining = prng.pick([1, 1, 1, 2, 5, Infinity]);
      faults.add({
        kind: kind satisfies FaultKind,
        first: range.first,
        last: range.last,
        errno,
        remaining,
      });
    }
    return `${kind} of ${range.name} on ${name}`;
  }

  /**
   * Delays the next one or two requests to a random part of the leg's metadata, and returns a
   * description.
   */
  private injectDelay(leg: number): string {
    const range = this.pickRange(leg, false);
    // Avoid long delays if the mirror's task that clears dirty bits runs every few milliseconds,
    // because simulating that many passes would take too long.
    const maxDelayUs = this.options.cleanAfterMs < 10 ? MAX_SHORT_DELAY_US : Infinity;
    const delayUs = Math.min(maxDelayUs, this.prng.pick(DELAYS_US));
    const remaining = this.prng.pick([1, 1, 2]);
    at(this.disks, leg).faults.addDelay({
      first: range.first,
      last: range.last,
      delayUs,
      remaining,
    });
    return `${range.name} stuck for ${delayUs / 1000} ms on leg${leg}`;
  }

  /**
   * Returns a random part of a leg's metadata area. With `sparesOneSuperblock`, the range never
   * covers both superblock copies.
   */
  private pickRange(leg: number, sparesOneSuperblock: boolean): MetadataRange {
    const { prng } = this;
    const { sectors, formattedSectors } = at(this.disks, leg);
    const { a, b } = locateSuperblocks(formattedSectors);
    const layout = computeBitmapLayout(
      Math.ceil(this.options.sectors / this.options.regionSectors),
    );
    const bitmapStart = locateBitmap(formattedSectors, layout.regions);
    const end = bitmapStart + layout.totalSectors - 1;
    const sector =
      bitmapStart + prng.below(layout.stateSectors + this.disks.length * layout.outOfSyncSectors);
    const lastA = a + SUPERBLOCK_SECTORS - 1;
    const lastB = b + SUPERBLOCK_SECTORS - 1;
    const ranges: MetadataRange[] = [
      { name: 'superblock A', first: a, last: lastA },
      { name: 'superblock B', first: b, last: lastB },
      { name: `bitmap sector ${sector - bitmapStart}`, first: sector, last: sector },
      { name: 'the bitmap', first: bitmapStart, last: end },
    ];
    if (this.options.keepsChecksums === true) {
      const checksums = {
        name: 'the checksums',
        first: bitmapStart - UNIT_SECTORS,
        last: bitmapStart - 1,
      };
      ranges.push(checksums, checksums, checksums);
    }
    const wideRanges: MetadataRange[] = [
      { name: 'both superblocks', first: Math.min(a, b), last: Math.max(lastA, lastB) },
      { name: 'all metadata', first: bitmapStart, last: sectors - 1 },
    ];
    return prng.pick(sparesOneSuperblock ? ranges : [...ranges, ...wideRanges]);
  }
}
