// What copies have written and nobody has flushed. (That clients do not wait for it, and that it is kept when the
// daemon dies, is played by test/sim/scenarios/slow-resync.)
import { ERRNO } from '../../../core/base/errno.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { submitToMirror, makeLegOptions, createMirror } from '../../support/fakes/mirror.ts';

const REGION_SECTORS = 1024;
const REGIONS = 400;
const REGION_BYTES = sectorsToBytes(REGION_SECTORS);

/** Takes all at once, and writes it when it is told to flush, which takes its time. It keeps nothing. */
class CachedDisk implements BlockDevice {
  readonly sectors = REGION_SECTORS * REGIONS;
  readonly limits = DEFAULT_LIMITS;
  readonly loop;
  readonly name;
  private readonly clock: ManualClock;
  /** What each flush takes, and what is written meanwhile. */
  flushMs = 0;
  flushes = 0;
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
    // Zeros would be holes.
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

/** A leg that takes 25 MB a second is filled from a fast one. */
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

it('a disk whose flushes are slow by themselves gets more between them', () => {
  const fixture = new Fixture();
  Object.assign(fixture.slow, { flushMs: 300, bytesPerMs: 1e6 });
  fixture.mirror.start();
  while (at(fixture.mirror.legs, 1).state === 'resyncing') fixture.advanceTime(100);
  expect(fixture.clock.nowMs()).toBeLessThan(12_000);
});

it('where clients write much more often than the copy it is flushed seldom', () => {
  const { world: fixture, mirror, pass: advanceTime } = startSlowResync();
  for (let i = 0; i < 1000; i += 1) {
    for (let write = 0; write < 4; write += 1) submitToMirror(mirror, REQ_OP.WRITE);
    advanceTime(10);
  }
  expect(at(mirror.legs, 1).outOfSync.count).toBeLessThan(REGIONS - 60);
  expect(fixture.slow.flushes).toBeLessThan(3);
});

it('a leg that is lost while it is filled keeps all that was copied, but for the last seconds', () => {
  const { mirror, pass: advanceTime } = startSlowResync();
  advanceTime(10_000);
  const slow = at(mirror.legs, 1);
  const remainingRegions = slow.outOfSync.count;
  expect(remainingRegions).toBeLessThan(REGIONS - 60);
  mirror.legErrors.failLeg(slow, 'write', ERRNO.ENOTCONN);
  expect(slow.outOfSync.count - remainingRegions).toBeLessThan(30);
});

/** Eight regions a second. */
function startSlowResync() {
  const fixture = new Fixture();
  const bytes = 8 * REGION_BYTES;
  fixture.mirror.throttle.setLimits({ min: bytes, max: bytes });
  fixture.mirror.start();
  return { world: fixture, mirror: fixture.mirror, pass: (ms: number) => fixture.advanceTime(ms) };
}
