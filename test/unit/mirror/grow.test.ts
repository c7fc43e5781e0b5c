// Tests the growth of a running mirror (core/mirror/growing.md) on in-memory legs. The simulator
// covers crashes and random faults, but its mirrors are too small for checksums that move in steps.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { ChangeFailure } from '../../../core/mirror/change.ts';
import { computeMinLegSectors, locateChecksums } from '../../../core/mirror/format/layout.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import { MirrorFixture, REGION_SECTORS, type FixtureLeg } from './mirror-fixture.ts';

const SMALL_REGIONS = 16;
const GROWN_SECTORS = 4 * computeMinLegSectors(SMALL_REGIONS * REGION_SECTORS, REGION_SECTORS);

function enlarge(
  leg: FixtureLeg,
  dataSectors = GROWN_SECTORS,
  regionSectors = REGION_SECTORS,
): void {
  Object.assign(leg, { sectors: computeMinLegSectors(dataSectors, regionSectors) });
}

/**
 * Enlarges the legs and grows the mirror. Calls `whileRunning` between the steps during which clients
 * may run. Returns the result, and the sectors that the legs transferred while clients were paused.
 */
function grow(
  fixture: MirrorFixture,
  sectors = GROWN_SECTORS,
  whileRunning = (): void => undefined,
) {
  const { loop, mirror } = fixture;
  const results: (ChangeFailure | null)[] = [];
  let pausedSectors = 0;
  const clients = {
    isSuspended: false,
    suspendIo(onDrained: { complete(): void }): void {
      this.isSuspended = true;
      const complete = (): void => {
        if (mirror.reads.inUse + mirror.writes.inUse > 0) loop.defer({ complete });
        else {
          fixture.submitted = [];
          onDrained.complete();
        }
      };
      loop.defer({ complete });
    },
    cancelSuspend: () => false,
    resumeIo(): void {
      this.isSuspended = false;
      for (const bio of fixture.submitted) pausedSectors += bio.sectors;
    },
  };
  for (const leg of fixture.legs) enlarge(leg, sectors, fixture.regionSectors);
  mirror.lifecycle.grow({ sectors, onGrown: () => undefined }, clients, (r) => results.push(r));
  while (loop.run() > 0) if (results.length === 0 && !clients.isSuspended) whileRunning();
  expect(results).toHaveLength(1);
  return { failure: results[0], pausedSectors };
}

/** Returns, for each leg, whether the space that the growth has added reads as zeros. */
function findZeroedLegs(fixture: MirrorFixture): boolean[] {
  fixture.advanceTime(60_000);
  return fixture.legs.map((leg) =>
    fixture
      .readImage(leg, GROWN_SECTORS)
      .subarray(fixture.dataSectors * 512)
      .every((byte) => byte === 0),
  );
}

it('zeroes the old checksums of a leg that was enlarged and re-added with a full resync', () => {
  const fixture = new MirrorFixture(SMALL_REGIONS, { checksums: true });
  const { mirror } = fixture;
  const [leg, device] = [at(mirror.legs, 0), at(fixture.legs, 0)];
  expect(fixture.write(0)).toBe(0);
  fixture.advanceTime(60_000);
  expect(failLeg(mirror, leg, () => undefined)).toBe(true);
  fixture.drain();
  enlarge(device);
  reAddLeg(mirror, leg, device, false, () => undefined);
  fixture.advanceTime(60_000);
  expect(grow(fixture).failure).toBeNull();
  expect(findZeroedLegs(fixture)).toEqual([true, true]);
});

it('keeps the old size if the old metadata cannot be zeroed, and zeroes it after a restart', () => {
  const fixture = new MirrorFixture(SMALL_REGIONS, { checksums: true });
  const { mirror } = fixture;
  const [leg, device] = [at(mirror.legs, 1), at(fixture.legs, 1)];
  expect(fixture.write(0)).toBe(0);
  const { failure } = grow(fixture, GROWN_SECTORS, () => {
    if (leg.metadata.oldMetadata !== null)
      device.failureRule = { op: REQ_OP.WRITE_ZEROES, area: 'anywhere' };
  });
  expect(failure).toEqual({ code: 'io', errno: ERRNO[pickFailureErrno()], leg: 'leg1' });
  expect(mirror.sectors).toBe(fixture.dataSectors);
  expect(fixture.states()).toBe('in-sync in-sync');
  device.failureRule = null;
  expect(fixture.stop()).toBe(0);
  fixture.start();
  expect(grow(fixture).failure).toBeNull();
  expect(findZeroedLegs(fixture)).toEqual([true, true]);
});

it.each([1, 2])('moves overlapping checksums on %i legs while clients write and read', (legs) => {
  const options = { legs, checksums: true, zeroed: true, regionSectors: 1024 };
  const fixture = new MirrorFixture(4096, options);
  const { mirror } = fixture;
  mirror.reconfigure({ ...mirror.settings, verifyReads: true });
  const written = Array.from({ length: 128 }, (_, i) => i * 4096 + 5);
  for (const block of written) expect(fixture.write(block, 1)).toBe(0);
  fixture.advanceTime(10_000);
  const corruptBlock = at(written, 100);
  for (const leg of fixture.legs)
    leg.overwriteAt(corruptBlock * REGION_SECTORS, new Uint8Array(512).fill(9));
  const locate = () => locateChecksums(at(mirror.legs, 0).deviceSectors, fixture);
  const before = locate();
  const healthy = written.filter((block) => block !== corruptBlock);
  let steps = 0;
  fixture.completedErrnos.length = 0;
  const { failure } = grow(fixture, fixture.dataSectors + 200, () => {
    steps += 1;
    if (mirror.reads.inUse + mirror.writes.inUse > 0) return;
    fixture.submit(REQ_OP.WRITE, at(healthy, (steps * 7) % healthy.length), steps);
    fixture.submit(REQ_OP.READ, at(healthy, (steps * 11) % healthy.length));
  });
  expect(failure).toBeNull();
  expect((locate()?.firstSector ?? Infinity) - (before?.firstSector ?? 0)).toBeLessThan(
    before?.sectors ?? 0,
  );
  expect(new Set(fixture.completedErrnos)).toEqual(new Set([0]));
  fixture.advanceTime(10_000);
  expect(mirror.legs.every(({ hasChecksums }) => hasChecksums)).toBe(true);
  expect(written.filter((block) => fixture.read(block) !== 0)).toEqual([corruptBlock]);
});

it('transfers no checksums while clients are paused', () => {
  const countPausedSectors = (checksums: boolean): number => {
    const fixture = new MirrorFixture(2 ** 15, { checksums, zeroed: true });
    fixture.advanceTime(10_000);
    const { failure, pausedSectors } = grow(fixture, fixture.dataSectors + 2048);
    expect(failure).toBeNull();
    return pausedSectors;
  };
  expect(countPausedSectors(true)).toBe(countPausedSectors(false));
});
