// Counts what the adaptive write-intent bitmap (core/mirror/bitmap/area-policy.ts) costs and saves
// under random writes. The mirror has 2^20 regions, like a mirror of 4 TiB with the default region
// size. Its regions are smaller, which makes no difference to the bitmap. Time is simulated.
import { Prng } from '../../support/util/prng.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { EXTENT_FLAG, type Extent } from '../../../core/block/extent.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { MirrorFixture } from './mirror-fixture.ts';

const LARGE_REGIONS = 2 ** 20;
const REGION_BYTES = 4096;

/** Returns a mirror with LARGE_REGIONS regions whose legs log their bios but keep no data. */
function createLargeMirror(): MirrorFixture {
  const fixture = new MirrorFixture(LARGE_REGIONS, { zeroed: true });
  for (const [i, leg] of fixture.legs.entries()) {
    const submit = leg.submit.bind(leg);
    leg.submit = (bio: Bio): void => {
      const { op, sector, sectors } = bio;
      if (op !== REQ_OP.WRITE || sector >= fixture.dataSectors) {
        submit(bio);
        return;
      }
      fixture.submitted.push({ leg: i, op, area: 'data', sector, sectors });
      bio.error = 0;
      fixture.loop.defer(bio);
    };
  }
  return fixture;
}

/** The costs of a period of writes, each divided by the number of writes. */
interface Costs {
  readonly legOperations: number;
  readonly misses: number;
}

/** Writes the regions that `nextRegion` returns, at `rate` writes per second. */
function runLoad(
  fixture: MirrorFixture,
  { rate, seconds }: { rate: number; seconds: number },
  nextRegion: () => number,
): Costs {
  const { areaPolicy } = fixture.mirror.dirtyLog;
  const missesBefore = areaPolicy.missCount;
  const writes = rate * seconds;
  fixture.submitted = [];
  let failures = 0;
  for (let i = 0; i < writes; i += 1) {
    if (fixture.write(nextRegion()) !== 0) failures += 1;
    fixture.advanceTime(1000 / rate, 1000 / rate);
  }
  expect(failures).toBe(0);
  return {
    legOperations: fixture.submitted.filter(({ leg }) => leg === 0).length / writes,
    misses: (areaPolicy.missCount - missesBefore) / writes,
  };
}

function randomRegions({ regions }: MirrorFixture): () => number {
  const prng = new Prng(1);
  return () => prng.below(regions);
}

describe('a large mirror', () => {
  it('needs at most 1.1 leg operations per random write, of which at most 2% wait, and is clean soon afterward', () => {
    const fixture = createLargeMirror();
    const nextRegion = randomRegions(fixture);
    runLoad(fixture, { rate: 1000, seconds: 10 }, nextRegion);
    const costs = runLoad(fixture, { rate: 1000, seconds: 30 }, nextRegion);
    expect(costs.legOperations).toBeLessThanOrEqual(1.1);
    expect(costs.misses).toBeLessThanOrEqual(0.02);
    fixture.advanceTime(20_000);
    expect(fixture.mirror.dirtyLog.status()).toMatchObject({
      dirtyBytes: 0,
      areaBytes: REGION_BYTES,
    });
  });

  it('marks only the written regions under a light load', () => {
    const fixture = createLargeMirror();
    runLoad(fixture, { rate: 5, seconds: 20 }, randomRegions(fixture));
    expect(fixture.mirror.dirtyLog.dirtyCount).toBeLessThanOrEqual(5 * 7);
  });

  it('marks less than 3% of its regions for a burst of 200 scattered writes', () => {
    const fixture = createLargeMirror();
    runLoad(fixture, { rate: 200, seconds: 1 }, randomRegions(fixture));
    expect(fixture.mirror.dirtyLog.dirtyCount).toBeLessThan(LARGE_REGIONS * 0.03);
  });

  it('marks little more than the recent writes of a sequential load, of which few wait', () => {
    const fixture = createLargeMirror();
    let region = 0;
    runLoad(fixture, { rate: 400, seconds: 5 }, () => region++);
    expect(runLoad(fixture, { rate: 400, seconds: 25 }, () => region++).misses).toBeLessThan(0.02);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBeLessThan(400 * 20);
  });
});

it('does not enlarge the areas for many writes that wait for the same region', () => {
  const fixture = new MirrorFixture(4096);
  for (const leg of fixture.legs) leg.heldArea = 'bitmap';
  for (let i = 0; i < 64; i += 1) {
    const waiter = { firstRegion: 7, lastRegion: 7, onMarkedDirty: (): void => undefined };
    fixture.mirror.dirtyLog.markDirty(waiter);
  }
  expect(fixture.mirror.dirtyLog.status()).toMatchObject({ dirtyBytes: REGION_BYTES, misses: 64 });
});

describe('enlarged areas', () => {
  const REGIONS = 4096;

  /** Returns a mirror on which 200 random writes have enlarged the areas. */
  function createLoadedMirror(): MirrorFixture {
    const fixture = new MirrorFixture(REGIONS, { zeroed: true });
    runLoad(fixture, { rate: 200, seconds: 1 }, randomRegions(fixture));
    expect(fixture.mirror.dirtyLog.dirtyCount).toBeGreaterThan(REGIONS / 2);
    return fixture;
  }

  it('shrink to a limit that is set under load', () => {
    const fixture = createLoadedMirror();
    const { dirtyLog } = fixture.mirror;
    fixture.mirror.reconfigure({ ...fixture.mirror.settings, maxDirty: 500 * REGION_BYTES });
    runLoad(fixture, { rate: 20, seconds: 10 }, randomRegions(fixture));
    // The limit may be exceeded by the writes of the last 5 seconds.
    expect(dirtyLog.dirtyCount).toBeLessThanOrEqual(500 + 20 * 5);
  });

  it('are cleaned before the mirror is suspended, because it may then be assembled again', () => {
    const fixture = createLoadedMirror();
    let isQuiesced = false;
    fixture.mirror.lifecycle.quiesce(() => (isQuiesced = true));
    fixture.drain();
    expect(isQuiesced).toBe(true);
    expect(fixture.start().dirtyLog.dirtyCount).toBe(0);
  });

  it('are resynced after a crash without a throttle delay for their holes', () => {
    const fixture = createLoadedMirror();
    const getAllocation = (_: number, sectors: number, extent: Extent): void =>
      extent.set(sectors, EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO);
    for (const leg of fixture.legs) Object.assign(leg, { getAllocation });
    fixture.mirrorOptions = { resyncRate: { min: REGION_BYTES, max: REGION_BYTES } };
    fixture.submitted = [];
    expect(fixture.start().regionStates.inconsistent.count).toBe(0);
    expect(fixture.countDataSectors(0, REQ_OP.READ)).toBe(0);
  });
});
