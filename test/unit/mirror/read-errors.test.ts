// What a leg that cannot read lacks from then on, and whether it stays.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import {
  createFaultyFixture,
  REGION_SECTORS,
  addBadSectors,
  startFaultyFixture,
} from './faulty-fixture.ts';

/** A file that somebody cuts: no read reaches behind its end, and a write there makes it longer again. */
function truncate(device: MemoryDevice, sectors: number): void {
  let end = sectors;
  device.bytes.fill(0, end * 512);
  device.fault = ({ op, sector, sectors: count }) => {
    if (op === REQ_OP.READ) return sector + count > end ? ERRNO.ENXIO : ERRNO.OK;
    end = Math.max(end, sector + count);
    return ERRNO.OK;
  };
}

describe('a leg that has become shorter', () => {
  const BAD_SECTOR = 5 * REGION_SECTORS + 500;

  it.each([
    ['the sector', [BAD_SECTOR]],
    ['the sector, and one elsewhere', [BAD_SECTOR, 3 * REGION_SECTORS]],
  ])('is out, and given nothing, where the other cannot read %s', (_, sectors) => {
    const { a, b, read, states } = startFaultyFixture();
    addBadSectors(a, ...sectors);
    truncate(b, REGION_SECTORS);
    for (const sector of sectors) expect(read(sector)).toBeLessThan(0);
    expect(states()).toBe('in-sync failed');
    expect([read(2 * REGION_SECTORS), read(2 * REGION_SECTORS), read(BAD_SECTOR + 1)]).toEqual([
      7, 7, 7,
    ]);
    expect(b.bytes.subarray(REGION_SECTORS * 512).every((byte) => byte === 0)).toBe(true);
  });

  it('is out when it is found so by a comparison after an unclean stop', () => {
    const { b, read, start, states } = createFaultyFixture({ isClean: false });
    truncate(b, REGION_SECTORS);
    start();
    expect(states()).toBe('in-sync failed');
    expect([read(2 * REGION_SECTORS), read(2 * REGION_SECTORS)]).toEqual([7, 7]);
  });
});

it('a sector that no leg can read costs no leg, nor what one of them holds beside it', () => {
  const { a, b, read, states } = startFaultyFixture();
  const [badOnBoth, badOnOne] = [5 * REGION_SECTORS + 40, 5 * REGION_SECTORS + 140];
  addBadSectors(a, badOnBoth);
  addBadSectors(b, badOnBoth, badOnOne);
  expect([read(badOnBoth), read(badOnBoth)]).toEqual([-ERRNO.EIO, -ERRNO.EIO]);
  expect(states()).toBe('in-sync in-sync');
  expect([read(badOnOne), read(badOnOne)]).toEqual([7, 7]);
});

it('says which sectors no leg can read; the rest of the region is copied, and a write heals it', () => {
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
  // What only `b` could read is on `a`, too.
  b.fault = ({ op }) => (op === REQ_OP.READ ? ERRNO.EIO : ERRNO.OK);
  expect(read(badOnOne)).toBe(7);
  b.fault = () => ERRNO.OK;
  for (const sector of [badOnBoth, badOnBoth + 1]) expect(write(sector, 9)).toBe(0);
  runResync();
  expect(mirror.legs.map(({ reportedState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect([read(badOnBoth), read(badOnBoth)]).toEqual([9, 9]);
});
