// Tests how a mirror handles read errors: which legs are ejected, and which data stays readable.
//
// The fixture (faulty-fixture.ts) is a mirror on the in-memory legs `a` and `b`, in which every
// byte starts as 7. `read` returns the first byte of a sector or a negated errno. Reads alternate
// between the legs, so the tests read twice to reach both.
//
// `addBadSectors` makes sectors unreadable until they are overwritten.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import {
  createFaultyFixture,
  REGION_SECTORS,
  addBadSectors,
  startFaultyFixture,
} from './faulty-fixture.ts';

/**
 * Simulates a file that was truncated to `sectors`. The data beyond the new end is zeroed, and a
 * read beyond the end fails with SECTORS_MISSING. A write beyond the end extends the file again, so that the
 * gap reads as zeros.
 */
function truncate(device: MemoryDevice, sectors: number): void {
  let end = sectors;
  device.bytes.fill(0, end * 512);
  device.fault = ({ op, sector, sectors: count }) => {
    if (op === REQ_OP.READ) return sector + count > end ? ERRNO.SECTORS_MISSING : ERRNO.OK;
    end = Math.max(end, sector + count);
    return ERRNO.OK;
  };
}

describe('a truncated leg', () => {
  const BAD_SECTOR = 5 * REGION_SECTORS + 500;

  it.each([
    ['a sector', [BAD_SECTOR]],
    ['sectors in two regions', [BAD_SECTOR, 3 * REGION_SECTORS]],
  ])('is ejected and never extended, even if the other leg cannot read %s', (_, sectors) => {
    const { a, b, read, states } = startFaultyFixture();
    addBadSectors(a, ...sectors);
    truncate(b, REGION_SECTORS);
    for (const sector of sectors) expect(read(sector)).toBeLessThan(0);
    expect(states()).toBe('in-sync failed');
    expect([read(2 * REGION_SECTORS), read(2 * REGION_SECTORS)]).toEqual([7, 7]);
    expect(read(BAD_SECTOR + 1)).toBe(7);
    expect(b.bytes.subarray(REGION_SECTORS * 512).every((byte) => byte === 0)).toBe(true);
  });

  it('is ejected when the resync after a crash discovers the truncation', () => {
    const { b, read, start, states } = createFaultyFixture({ isClean: false });
    truncate(b, REGION_SECTORS);
    start();
    expect(states()).toBe('in-sync failed');
    expect([read(2 * REGION_SECTORS), read(2 * REGION_SECTORS)]).toEqual([7, 7]);
  });
});

it('keeps both legs if neither can read a sector, and still serves the rest of the region', () => {
  const { a, b, read, states } = startFaultyFixture();
  const [badOnBoth, badOnOne] = [5 * REGION_SECTORS + 40, 5 * REGION_SECTORS + 140];
  addBadSectors(a, badOnBoth);
  addBadSectors(b, badOnBoth, badOnOne);
  expect([read(badOnBoth), read(badOnBoth)]).toEqual([
    -ERRNO[pickFailureErrno()],
    -ERRNO[pickFailureErrno()],
  ]);
  expect(states()).toBe('in-sync in-sync');
  expect([read(badOnOne), read(badOnOne)]).toEqual([7, 7]);
});

it('reports sectors that no leg can read, repairs the rest of the region, and recovers on a write', () => {
  const { a, b, mirror, read, write, events, runResync } = startFaultyFixture();
  const [badOnBoth, badOnOne] = [5 * REGION_SECTORS + 40, 5 * REGION_SECTORS + 140];
  addBadSectors(a, badOnBoth, badOnBoth + 1, badOnOne);
  addBadSectors(b, badOnBoth, badOnBoth + 1);
  expect([read(badOnOne), read(badOnOne)]).toEqual([7, 7]);
  expect(events).toContainEqual(
    expect.objectContaining({
      kind: 'resync-finished',
      skippedRegions: 1,
      unreadable: [{ firstSector: badOnBoth, sectors: 2 }],
    }),
  );
  // The sector that only `b` could read has been copied to `a`.
  b.fault = ({ op }) => (op === REQ_OP.READ ? ERRNO.EIO : ERRNO.OK);
  expect(read(badOnOne)).toBe(7);
  b.fault = () => ERRNO.OK;
  for (const sector of [badOnBoth, badOnBoth + 1]) expect(write(sector, 9)).toBe(0);
  runResync();
  expect(mirror.legs.map(({ reportedState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect([read(badOnBoth), read(badOnBoth)]).toEqual([9, 9]);
});
