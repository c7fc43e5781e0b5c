// Tests how often a resync flushes its target leg. Copied data that has not been flushed must be
// copied again if the leg fails, but every flush takes time. test/sim/scenarios/slow-resync.ts
// checks that clients do not wait for this data, and that progress survives a crash of the daemon.
//
// A region is the unit of the resync, 512 KiB here. `outOfSync` holds the regions that remain to be
// copied to a leg.
import { ERRNO } from '../../../core/base/errno.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { submitToMirror, makeLegOptions, createMirror } from '../../support/fakes/mirror.ts';

const REGION_SECTORS = 1024;
const REGIONS = 400;
const REGION_BYTES = sectorsToBytes(REGION_SECTORS);

/**
 * Simulates the timing of a disk with an unlimited write cache. Reads and writes complete at once,
 * and a flush takes as long as writing back the cache. The disk stores no data.
 */
class CachedDisk implements BlockDevice {
  readonly sectors = REGION_SECTORS * REGIONS;
  readonly limits = DEFAULT_LIMITS;
  readonly loop;
  readonly name;
  private readonly clock: ManualClock;
  /** The fixed cost of each flush, in addition to the writeback time. */
  flushMs = 0;
  flushes = 0;
  /** The writeback speed. */
  bytesPerMs: number;
  private dirtyBytes = 0;

  constructor(name: string, { loop, clock }: Fixture, bytesPerMs: number) {
    this.name = name;
    this.loop = loop;
    this.clock = clock;
    this.bytesPerMs = bytesPerMs;
  }

  submit(bio: Bio): void {
    bio.error = ERRNO.OK;
    if (bio.op === REQ_OP.WRITE) this.dirtyBytes += sectorsToBytes(bio.sectors);
    // Return nonzero data, because the resync would treat zeros as a hole.
    if (bio.op === REQ_OP.READ) for (const { page, offset } of bio.vecs) page[offset] = 1;
    if (bio.op !== REQ_OP.FLUSH) {
      this.loop.defer(bio);
      return;
    }
    this.flushes += 1;
    const durationMs = this.flushMs + this.dirtyBytes / this.bytesPerMs;
    this.dirtyBytes = 0;
    this.clock.after(durationMs, () => this.loop.defer(bio));
  }
}

/** A mirror, not yet started, that resyncs 200 MiB from a fast leg to a leg that writes 25 MB/s. */
class Fixture {
  readonly loop = createManualLoop();
  readonly clock = new ManualClock();
  readonly mirror: MirrorDevice;
  readonly slow = new CachedDisk('slow', this, 25_000);

  constructor() {
    const devices = [new CachedDisk('fast', this, 1e6), this.slow];
    const legs = makeLegOptions(devices, ['in-sync', 'resyncing']);
    this.mirror = createMirror(devices, { clock: this.clock, regionSectors: REGION_SECTORS, legs });
  }

  advanceTime(ms: number): void {
    for (let elapsedMs = 0; elapsedMs < ms; elapsedMs += 10) {
      this.clock.advance(10);
      runUntilIdle(this.loop);
    }
  }
}

it('resyncs 200 MiB in under 12 seconds although each flush of the target takes 300 ms', () => {
  const fixture = new Fixture();
  fixture.slow.flushMs = 300;
  fixture.slow.bytesPerMs = 1e6;
  fixture.mirror.start();
  while (at(fixture.mirror.legs, 1).state === 'resyncing') fixture.advanceTime(100);
  expect(fixture.clock.nowMs()).toBeLessThan(12_000);
});

it('flushes the target fewer than three times in 10 seconds while clients write continuously', () => {
  const { fixture, mirror, advanceTime } = startSlowResync();
  for (let i = 0; i < 1000; i += 1) {
    for (let write = 0; write < 4; write += 1) submitToMirror(mirror, REQ_OP.WRITE);
    advanceTime(10);
  }
  expect(at(mirror.legs, 1).outOfSync.count).toBeLessThan(REGIONS - 60);
  expect(fixture.slow.flushes).toBeLessThan(3);
});

it('keeps flushing a target that has timed out before, although clients write continuously', () => {
  const { fixture, mirror, advanceTime } = startSlowResync();
  at(mirror.legs, 1).health.recordError('timeout', ERRNO.TIMED_OUT);
  for (let i = 0; i < 1000; i += 1) {
    for (let write = 0; write < 4; write += 1) submitToMirror(mirror, REQ_OP.WRITE);
    advanceTime(10);
  }
  expect(fixture.slow.flushes).toBeGreaterThan(3);
});

it('keeps all but the last few seconds of progress if the target leg fails', () => {
  const { mirror, advanceTime } = startSlowResync();
  advanceTime(10_000);
  const slow = at(mirror.legs, 1);
  const remainingRegions = slow.outOfSync.count;
  expect(remainingRegions).toBeLessThan(REGIONS - 60);
  mirror.legErrors.handleMetadataError(slow, ERRNO.DISCONNECTED);
  expect(slow.outOfSync.count - remainingRegions).toBeLessThan(30);
});

it('keeps the progress of a target that fails every 24 MiB, after flushes have become rare', () => {
  const fixture = new Fixture();
  const { mirror, slow } = fixture;
  const leg = at(mirror.legs, 1);
  const copyRegions = (regions: number): void => {
    const end = leg.outOfSync.count - regions;
    while (leg.outOfSync.count > end) fixture.advanceTime(10);
  };
  const fail = (): void => {
    mirror.legErrors.handleMetadataError(leg, ERRNO.EIO);
    fixture.advanceTime(1000);
  };
  slow.bytesPerMs = 1e7;
  mirror.throttle.limits = { min: 100 * REGION_BYTES, max: 100 * REGION_BYTES };
  mirror.start();
  copyRegions(300);
  fail();
  const remainingRegions = leg.outOfSync.count;
  leg.detachDevice();
  reAddLeg(mirror, leg, slow, true, () => undefined);
  copyRegions(48);
  fail();
  expect(leg.outOfSync.count).toBeLessThan(remainingRegions - 24);
});

/** Starts a resync that is throttled to eight regions per second. */
function startSlowResync() {
  const fixture = new Fixture();
  const bytes = 8 * REGION_BYTES;
  fixture.mirror.throttle.limits = { min: bytes, max: bytes };
  fixture.mirror.start();
  return { fixture, mirror: fixture.mirror, advanceTime: (ms: number) => fixture.advanceTime(ms) };
}
