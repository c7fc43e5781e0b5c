// Counts what unzeroed space costs, with the regions of 8 MiB that a disk of 8 TB gets. The simulator's kinds
// `unzeroed*` check its content under faults.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { DEFAULT_RESYNC_RATE } from '../../../core/mirror/background/throttle.ts';
import { UnzeroedMap } from '../../../core/mirror/bitmap/unzeroed-map.ts';
import { UNZEROED } from '../../../core/mirror/format/bitmap-format.ts';
import { addLeg } from '../../../core/mirror/legs/membership.ts';
import { ZeroingBatch } from '../../../core/mirror/zeroing/batch.ts';
import { isTooSlow } from '../../../core/mirror/zeroing/policy.ts';
import { ZeroWriter } from '../../../core/mirror/zeroing/zero-writer.ts';
import { at } from '../../sim/util/at.ts';
import { Prng } from '../../support/util/prng.ts';
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import { MirrorFixture, FixtureLeg } from './mirror-fixture.ts';
import { makeUuid } from './superblock-builders.ts';

const MIB = 2048;
const REGION = 8 * MIB;

function createUnzeroedMirror(): MirrorFixture {
  const fixture = new MirrorFixture(16, { zeroed: true, isUnzeroed: true, regionSectors: REGION });
  // This write ends the first batch of the background work.
  expect(fixture.writeSectors(0, 8, 1)).toBe(ERRNO.OK);
  fixture.submitted = [];
  return fixture;
}

function countFlushes({ submitted }: MirrorFixture): number {
  return submitted.filter(({ leg, op }) => leg === 0 && op === REQ_OP.FLUSH).length;
}

const countZeroed = (fixture: MirrorFixture): number =>
  fixture.countDataSectors(0, REQ_OP.WRITE_ZEROES);

it('reads unzeroed space without any I/O', () => {
  const fixture = createUnzeroedMirror();
  expect(fixture.read((5 * REGION) / 8)).toBe(ERRNO.OK);
  expect(fixture.submitted).toEqual([]);
});

it('zeroes 1 MiB for each of the scattered writes of mkfs, which share a flush', () => {
  const fixture = createUnzeroedMirror();
  for (let region = 2; region < 12; region += 1)
    fixture.submit(REQ_OP.WRITE, (region * REGION + 3 * MIB) / 8, 1);
  fixture.drain();
  expect(fixture.completedErrnos).toEqual(new Array(11).fill(ERRNO.OK));
  expect([countZeroed(fixture), countFlushes(fixture)]).toEqual([10 * (MIB - 8), 1]);
});

it('flushes only a few times for 64 sequential writes of 1 MiB', () => {
  const fixture = createUnzeroedMirror();
  for (let i = 0; i < 64; i += 1) fixture.writeSectors(4 * REGION + i * MIB, MIB, 1);
  // The zeroed run doubles from 1 MiB to 64 MiB. Each batch stores one write in place of zeros.
  expect([countZeroed(fixture), countFlushes(fixture)]).toEqual([57 * MIB, 7]);
});

it('writes only the data of a sequential writer that has 16 MiB in flight', () => {
  const fixture = createUnzeroedMirror();
  for (let round = 0; round < 4; round += 1) {
    for (let i = 0; i < 16; i += 1)
      fixture.submit(REQ_OP.WRITE, (4 * REGION + (16 * round + i) * MIB) / 8, 1, MIB);
    fixture.drain();
  }
  expect(fixture.completedErrnos).toEqual(new Array(65).fill(ERRNO.OK));
  expect(countZeroed(fixture)).toBe(0);
  expect(fixture.countDataSectors(0, REQ_OP.WRITE)).toBe(64 * MIB);
});

it.each([
  ['WRITE', REQ_OP.WRITE],
  ['WRITE_ZEROES', REQ_OP.WRITE_ZEROES],
])("stores a client's %s of zeros once, and counts it as data for a rebuild", (_, op) => {
  const fixture = createUnzeroedMirror();
  expect(fixture.writeSectors(4 * REGION, MIB, 0, op)).toBe(ERRNO.OK);
  expect(countZeroed(fixture) + fixture.countDataSectors(0, REQ_OP.WRITE)).toBe(MIB);
  expect(fixture.mirror.dirtyLog.readsZeros(4)).toBe(false);
});

it('writes each sector once when mkfs zeroes a journal in small requests', () => {
  const fixture = createUnzeroedMirror();
  for (const leg of fixture.legs) Object.assign(leg, { limits: { ...leg.limits, isDisk: true } });
  for (let i = 0; i < 16; i += 1) fixture.writeSectors(4 * REGION + i * MIB, MIB, 0);
  expect(countZeroed(fixture) + fixture.countDataSectors(0, REQ_OP.WRITE)).toBe(16 * MIB);
  fixture.submitted = [];
  for (const fill of [1, 0]) fixture.writeSectors(4 * REGION, MIB, fill);
  expect(fixture.countDataSectors(0, REQ_OP.WRITE)).toBe(2 * MIB);
});

it('fails a first write if no leg can be zeroed, and keeps the space unzeroed', () => {
  const fixture = createUnzeroedMirror();
  for (const leg of fixture.legs) leg.failureRule = { op: REQ_OP.WRITE_ZEROES, area: 'data' };
  expect(fixture.writeSectors(4 * REGION, 8, 1)).toBe(ERRNO[pickFailureErrno()]);
  expect(fixture.mirror.dirtyLog.unzeroed.isWhole(4)).toBe(true);
  expect(fixture.states()).toBe('in-sync in-sync');
});

it('reports that no leg accepts the zeros, until the background work succeeds again', () => {
  const fixture = createUnzeroedMirror();
  for (const leg of fixture.legs) leg.failureRule = { op: REQ_OP.WRITE_ZEROES, area: 'data' };
  fixture.mirror.throttle.limits = DEFAULT_RESYNC_RATE;
  fixture.advanceTime(10_000);
  expect(fixture.mirror.zeroing.progress()).toMatchObject({ error: pickFailureErrno() });
  for (const leg of fixture.legs) leg.failureRule = null;
  fixture.advanceTime(60_000);
  expect(fixture.mirror.zeroing.progress()).toBeNull();
});

it.each([
  ['write', false],
  ['flush', false],
  ['resync', false],
  ['read', true],
] as const)(
  'after a %s error of a leg that stays, trusts its unflushed zeros: %s',
  (kind, isTrusted) => {
    const { mirror } = createUnzeroedMirror();
    const batch = new ZeroingBatch(mirror, new ZeroWriter(mirror));
    at(mirror.legs, 1).health.recordError(kind, ERRNO.EIO);
    expect(batch.isOnActiveLegs).toBe(isTrusted);
  },
);

it('copies the written regions to a new leg first, and has it in sync before the others are zeroed', () => {
  const fixture = new MirrorFixture(1000, { zeroed: true });
  fixture.mirrorOptions = { isZeroingTooSlow: () => true };
  expect(fixture.stop()).toBe(0);
  fixture.start();
  for (const region of [500, 999]) fixture.write(region);
  fixture.submitted = [];
  const device = new FixtureLeg(fixture, 2);
  const request = { name: 'leg2', device, writeMostly: false, replaces: null, uuid: makeUuid(7) };
  addLeg(fixture.mirror, request, () => undefined);
  let unzeroedAtPromotion = 0;
  const { transitions, dirtyLog } = fixture.mirror;
  const promote = transitions.promoteToInSync.bind(transitions);
  transitions.promoteToInSync = (leg): void => {
    unzeroedAtPromotion = dirtyLog.unzeroed.sectors;
    promote(leg);
  };
  fixture.drain();
  const writes = fixture.submitted.filter(
    ({ leg, area, op }) => leg === 2 && area === 'data' && op !== REQ_OP.FLUSH,
  );
  // Up to eight regions are in progress at once.
  const firstRegions = writes.slice(0, 8).map(({ sector }) => sector / 8);
  expect(firstRegions).toEqual(expect.arrayContaining([500, 999]));
  expect(unzeroedAtPromotion).toBeGreaterThan(fixture.dataSectors / 2);
  expect(fixture.states()).toBe('in-sync in-sync in-sync');
  expect(fixture.mirror.zeroing.progress()).toBeNull();
});

it('zeroes a leg again that was rolled back to an image from the time of the zeroing', () => {
  const fixture = new MirrorFixture(16, { zeroed: true, isUnzeroed: true });
  const leg = at(fixture.legs, 1);
  const lastRegion = fixture.dataSectors - fixture.regionSectors;
  leg.overwriteAt(lastRegion, new Uint8Array(4096).fill(9));
  const image = fixture.readImage(leg);
  fixture.mirror.throttle.limits = DEFAULT_RESYNC_RATE;
  fixture.advanceTime(60_000);
  expect(fixture.mirror.zeroing.progress()).toBeNull();
  expect(fixture.stop()).toBe(ERRNO.OK);
  fixture.restoreImage(leg, image);
  fixture.mirrorOptions = {};
  fixture.start();
  fixture.advanceTime(60_000);
  expect(fixture.states()).toBe('in-sync in-sync');
  expect(fixture.readImage(leg, fixture.dataSectors).indexOf(9)).toBe(-1);
});

it('leaves the zeroing to the background only if it would take more than 30 seconds', () => {
  const decide = (elapsedMs: number, doneMib: number, totalMib: number): boolean =>
    isTooSlow({ elapsedMs, doneSectors: doneMib * MIB, totalSectors: totalMib * MIB });
  expect(decide(2000, 400, 8_000_000)).toBe(true);
  expect(decide(2000, 400, 4000)).toBe(false);
  expect(decide(100, 400, 8_000_000)).toBe(false);
  expect(decide(60_000, 16, 8_000_000)).toBe(false);
});

it.each([2, 16, 64, 256])(
  'maps regions of %i sectors like a list of all sectors',
  (regionSectors) => {
    const prng = new Prng(regionSectors);
    for (let round = 0; round < 30; round += 1) {
      const sectors = 6 * regionSectors - prng.below(regionSectors);
      const codes = new Uint8Array(6).fill(UNZEROED.WHOLE);
      const isZeroed = new Array<boolean>(sectors).fill(false);
      for (let step = 0; step < 8; step += 1) {
        const planned = new Map<number, number>();
        const from = prng.below(sectors);
        const end = Math.min(sectors, from + 1 + prng.below(regionSectors));
        for (const range of new UnzeroedMap(sectors, regionSectors, codes).plan(
          from,
          end,
          planned,
        )) {
          const rangeEnd = range.firstSector + range.sectors;
          expect(isZeroed.slice(range.firstSector, rangeEnd)).toEqual(
            new Array(range.sectors).fill(false),
          );
          isZeroed.fill(true, range.firstSector, rangeEnd);
        }
        for (const [region, code] of planned) codes[region] = code;
        const map = new UnzeroedMap(sectors, regionSectors, codes);
        const countRun = (start: number, value: boolean): number =>
          [...isZeroed, !value].indexOf(!value, start) - start;
        const start = prng.below(sectors);
        expect(countRun(from, true)).toBeGreaterThanOrEqual(end - from);
        expect(map.sectors).toBe(isZeroed.filter((value) => !value).length);
        expect(map.countStored(start, sectors - start)).toBe(countRun(start, true));
        expect(map.countMasked(start, sectors - start)).toBe(countRun(start, false));
        expect(map.countZeroedBefore(start + 1, Infinity) > 0).toBe(at(isZeroed, start));
      }
    }
  },
);
