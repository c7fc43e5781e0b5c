// What copies have written and nobody has flushed. (That clients do not wait for it, and that it is kept when the
// daemon dies, is played by test/sim/scenarios/slow-resync.)
import { ERRNO } from '../../../core/base/errno.ts';
import { bytesOfSectors } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MirrorSet } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { ask, membersOn, setOn } from '../../support/fakes/mirror.ts';

const REGION = 1024;
const REGIONS = 400;
const REGION_BYTES = bytesOfSectors(REGION);

/** Takes all at once, and writes it when it is told to flush, which takes its time. It keeps nothing. */
class CachedDisk implements BlockDevice {
  readonly sectors = REGION * REGIONS;
  readonly limits = DEFAULT_LIMITS;
  readonly loop;
  readonly name;
  private readonly clock: ManualClock;
  /** What each flush takes, and what is written meanwhile. */
  flushMs = 0;
  flushes = 0;
  bytesPerMs: number;
  private dirtyBytes = 0;

  constructor(name: string, { loop, clock }: World, bytesPerMs: number) {
    this.name = name;
    this.loop = loop;
    this.clock = clock;
    this.bytesPerMs = bytesPerMs;
  }

  submit(bio: Bio): void {
    bio.error = ERRNO.OK;
    if (bio.op === REQ_OP.WRITE) this.dirtyBytes += bytesOfSectors(bio.sectors);
    // Zeros would be holes.
    if (bio.op === REQ_OP.READ) for (const { page, offset } of bio.vecs) page[offset] = 1;
    if (bio.op !== REQ_OP.FLUSH) {
      this.loop.defer(bio);
      return;
    }
    this.flushes += 1;
    const takesMs = this.flushMs + this.dirtyBytes / this.bytesPerMs;
    this.dirtyBytes = 0;
    this.clock.after(takesMs, () => this.loop.defer(bio));
  }
}

/** A leg that takes 25 MB a second is filled from a fast one. */
class World {
  readonly loop = createManualLoop();
  readonly clock = new ManualClock();
  readonly set: MirrorSet;
  readonly slow = new CachedDisk('slow', this, 25_000);

  constructor() {
    const devices = [new CachedDisk('fast', this, 1e6), this.slow];
    const legs = membersOn(devices, ['in-sync', 'resyncing']);
    this.set = setOn(devices, { clock: this.clock, regionSectors: REGION, legs });
  }

  pass(ms: number): void {
    for (let gone = 0; gone < ms; gone += 10) {
      this.clock.advance(10);
      runUntilIdle(this.loop);
    }
  }
}

it('a disk whose flushes are slow by themselves gets more between them', () => {
  const world = new World();
  Object.assign(world.slow, { flushMs: 300, bytesPerMs: 1e6 });
  world.set.start();
  while (at(world.set.legs, 1).state === 'resyncing') world.pass(100);
  expect(world.clock.nowMs()).toBeLessThan(12_000);
});

it('where clients write much more often than the copy it is flushed seldom', () => {
  const { world, set, pass } = makeSlowCopy();
  for (let i = 0; i < 1000; i += 1) {
    for (let write = 0; write < 4; write += 1) ask(set, REQ_OP.WRITE);
    pass(10);
  }
  expect(at(set.legs, 1).outOfSync.count).toBeLessThan(REGIONS - 60);
  expect(world.slow.flushes).toBeLessThan(3);
});

it('a leg that is lost while it is filled keeps all that was copied, but for the last seconds', () => {
  const { set, pass } = makeSlowCopy();
  pass(10_000);
  const slow = at(set.legs, 1);
  const left = slow.outOfSync.count;
  expect(left).toBeLessThan(REGIONS - 60);
  set.legErrors.failLeg(slow, 'write', ERRNO.ENOTCONN);
  expect(slow.outOfSync.count - left).toBeLessThan(30);
});

/** Eight regions a second. */
function makeSlowCopy() {
  const world = new World();
  const bytes = 8 * REGION_BYTES;
  world.set.throttle.setLimits({ min: bytes, max: bytes });
  world.set.start();
  return { world, set: world.set, pass: (ms: number) => world.pass(ms) };
}
