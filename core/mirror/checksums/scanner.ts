/*
 * The background task that settles the suspect and uncovered regions of a RAID 1 mirror
 * (coverage.ts) which no resync has settled. That is needed after checksums are turned on, in a
 * mirror with a single in-sync leg, and after a failed write or flush.
 *
 * The scanner reads one region at a time from all legs that have a current copy, and never writes
 * data. Holes and blocks that have checksums are not read. The scanner shares the throttle of the
 * resync, and waits while a resync is running, because the resync settles what it reads.
 */

import { getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { sectorsFloor, sectorsToBytes } from '../../base/units.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { RegionBitset } from '../bitset.ts';
import { LegComparison, type LegComparisonOwner } from '../background/compare.ts';
import { ZeroMap, type ZeroMapOwner } from '../background/zero-map.ts';
import type { ChecksumContext, ChecksumSpaceWaiter } from '../state.ts';
import { CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';
import { listCurrentLegs, RegionSettlement, type ChecksumState } from './settlement.ts';
import type { ChecksumWriteback } from './writeback.ts';
import { CLIENT_SHARE } from '../background/throttle.ts';

const RETRY_MS = 30_000;
/**
 * After this many regions the scanner waits for a timer. Holes need no I/O, so a huge sparse mirror
 * could otherwise keep the event loop from serving clients.
 */
const REGIONS_PER_BURST = 256;

/** Settles one region after another. */
export class ChecksumScanner
  implements RangeLockOwner, ZeroMapOwner, LegComparisonOwner, ChecksumSpaceWaiter
{
  private readonly state: ChecksumState;
  private readonly mirror: ChecksumContext;
  private readonly writeback: ChecksumWriteback;
  private readonly settlement: RegionSettlement;
  private readonly comparison: LegComparison;
  private readonly zeroMap: ZeroMap;
  private readonly lockRequest = new RangeLockRequest();
  /** The regions that are skipped until the next retry, because no leg could read some chunk. */
  private readonly failedRegions: RegionBitset;
  private region = 0;
  private sector = 0;
  private burstRegions = 0;
  private isBusy = false;
  private isPaused = false;
  private onPaused: (() => void) | null = null;
  private delayTimer: Timer | null = null;
  private retryTimer: Timer | null = null;

  constructor(state: ChecksumState, writeback: ChecksumWriteback) {
    this.state = state;
    this.mirror = state.mirror;
    this.writeback = writeback;
    this.settlement = new RegionSettlement(state, () => writeback.schedule());
    this.comparison = new LegComparison(state.mirror, this);
    this.zeroMap = new ZeroMap(
      this,
      state.mirror.clock,
      Math.max(CHECKSUM_BLOCK_SECTORS, state.mirror.blockSectors),
    );
    this.failedRegions = new RegionBitset(state.mirror.regions);
    this.lockRequest.owner = this;
  }

  /** Looks for work from the event loop. Call this when a region may have become ready to scan. */
  kick(): void {
    const { suspect, uncovered } = this.state.coverage;
    if (this.isBusy || this.isPaused || this.delayTimer !== null) return;
    if (suspect.count === 0 && uncovered.count === 0) return;
    this.isBusy = true;
    this.mirror.loop.defer({ complete: () => this.startNextRegion() });
  }

  /** Starts no more I/O until `resume`, and calls `done` once the range lock is released. */
  pause(done: () => void): void {
    this.isPaused = true;
    this.delayTimer?.cancel();
    this.retryTimer?.cancel();
    this.delayTimer = this.retryTimer = null;
    if (this.isBusy) this.onPaused = done;
    else done();
  }

  resume(): void {
    this.isPaused = false;
    this.failedRegions.clearAll();
    this.kick();
  }

  private startNextRegion(): void {
    const { mirror, lockRequest } = this;
    const region = this.isPaused ? -1 : this.findNextRegion();
    if (region < 0) {
      this.comparison.freeBuffers();
      this.becomeIdle();
      return;
    }
    this.burstRegions = (this.burstRegions + 1) % REGIONS_PER_BURST;
    const waitMs = this.burstRegions === 0 ? 1 : mirror.throttle.reserve(0, CLIENT_SHARE.SCRUB);
    if (waitMs > 0) {
      this.delayTimer = mirror.clock.after(waitMs, () => {
        this.delayTimer = null;
        this.kick();
      });
      this.becomeIdle();
      return;
    }
    this.region = region;
    lockRequest.start = region * mirror.regionSectors;
    lockRequest.end = lockRequest.start + mirror.getRegionSectors(region);
    if (mirror.rangeLock.acquire(lockRequest)) this.onRangeGranted();
  }

  private becomeIdle(): void {
    this.isBusy = false;
    const { onPaused } = this;
    this.onPaused = null;
    onPaused?.();
  }

  /**
   * Returns the next region to scan, or -1. Suspect regions come first, because they stay dirty
   * until they are settled. Uncovered regions have to wait for a leg that can store checksums.
   */
  private findNextRegion(): number {
    const { mirror, state } = this;
    const { suspect, uncovered, disputed } = state.coverage;
    if (mirror.resync.isRunning || mirror.limits.readOnly) return -1;
    const canStore = mirror.legs.some(({ hasChecksums }) => hasChecksums);
    for (const bits of canStore ? [suspect, uncovered] : [suspect]) {
      for (const from of [this.region, 0]) {
        for (let region = bits.next(from); region >= 0; region = bits.next(region + 1)) {
          if (this.failedRegions.test(region) || !this.isStable(region)) continue;
          if (bits === suspect || !disputed.test(region)) return region;
        }
      }
    }
    return -1;
  }

  /** Returns false if the resync still has to decide what the region contains. */
  private isStable(region: number): boolean {
    return (
      !this.mirror.regionStates.inconsistent.test(region) &&
      !this.mirror.regionStates.hasLostWritesIn(region)
    );
  }

  onRangeGranted(): void {
    if (this.writeback.waitForSpace(this)) return;
    const { start, end } = this.lockRequest;
    this.sector = start;
    this.settlement.begin(this.region);
    const legs = listCurrentLegs(this.mirror, this.region);
    if (!this.zeroMap.query(legs, start, end - start)) this.nextChunk();
  }

  onChecksumSpace(): void {
    this.onRangeGranted();
  }

  onZeroMapReady(): void {
    this.nextChunk();
  }

  private nextChunk(): void {
    const { mirror, settlement } = this;
    const { end } = this.lockRequest;
    if (this.isPaused || !this.isStable(this.region)) {
      settlement.abandon();
      this.finishRegion();
      return;
    }
    const legs = listCurrentLegs(mirror, this.region);
    const holeSectors = this.zeroMap.countCommonZeroes(legs, this.sector, end - this.sector);
    settlement.addHole(this.sector, holeSectors);
    this.sector += holeSectors;
    if (this.sector === end) {
      this.finishRegion();
      return;
    }
    const { sector } = this;
    const chunkBytes = mirror.resync.getChunkBytes(true);
    const sectors = Math.min(sectorsFloor(chunkBytes), end - sector);
    this.state.cache.loadRange(sector, sectors, () => {
      if (settlement.addIfCovered(sector, sectors)) {
        this.sector += sectors;
        mirror.loop.defer({ complete: () => this.nextChunk() });
        return;
      }
      mirror.throttle.charge(sectorsToBytes(sectors));
      this.comparison.start(listCurrentLegs(mirror, this.region), sector, sectors, chunkBytes);
    });
  }

  onLegsRead(): void {
    const { comparison, mirror } = this;
    const { legs, errors, sector, sectors } = comparison;
    this.state.cache.loadRange(sector, sectors, () => {
      if (comparison.isOutdated || !this.isStable(this.region)) {
        this.nextChunk();
        return;
      }
      const isReadable = legs.some((_, i) => errors[i] === ERRNO.OK);
      if (isReadable) this.settlement.addCopies(comparison);
      for (const [i, leg] of legs.entries()) {
        const errno = getItem(errors, i);
        if (errno !== ERRNO.OK) mirror.legErrors.handleReadError(leg, sector, sectors, errno);
      }
      this.sector += sectors;
      if (isReadable) this.nextChunk();
      else this.retryLater();
    });
  }

  private retryLater(): void {
    this.failedRegions.setRange(this.region, this.region);
    if (!this.isPaused) {
      this.retryTimer ??= this.mirror.clock.after(RETRY_MS, () => {
        this.retryTimer = null;
        this.resume();
      });
    }
    this.settlement.abandon();
    this.finishRegion();
  }

  private finishRegion(): void {
    this.settlement.finish();
    this.mirror.rangeLock.release(this.lockRequest);
    this.mirror.loop.defer({ complete: () => this.startNextRegion() });
  }
}
