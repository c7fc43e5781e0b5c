// What a leg that cannot read lacks from then on, and whether it stays.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { makeBadWorld, REGION, spoil, startBadWorld } from './faulty-fixture.ts';

/** A file that somebody cuts: no read reaches behind its end, and a write there makes it longer again. */
function cut(device: MemoryDevice, sectors: number): void {
  let end = sectors;
  device.bytes.fill(0, end * 512);
  device.fault = ({ op, sector, sectors: count }) => {
    if (op === REQ_OP.READ) return sector + count > end ? ERRNO.ENXIO : ERRNO.OK;
    end = Math.max(end, sector + count);
    return ERRNO.OK;
  };
}

describe('a leg that has become shorter', () => {
  const BAD = 5 * REGION + 500;

  it.each([
    ['the sector', [BAD]],
    ['the sector, and one elsewhere', [BAD, 3 * REGION]],
  ])('is out, and given nothing, where the other cannot read %s', (_, sectors) => {
    const { a, b, read, states } = startBadWorld();
    spoil(a, ...sectors);
    cut(b, REGION);
    for (const sector of sectors) expect(read(sector)).toBeLessThan(0);
    expect(states()).toBe('in-sync failed');
    expect([read(2 * REGION), read(2 * REGION), read(BAD + 1)]).toEqual([7, 7, 7]);
    expect(b.bytes.subarray(REGION * 512).every((byte) => byte === 0)).toBe(true);
  });

  it('is out when it is found so by a comparison after an unclean stop', () => {
    const { b, read, start, states } = makeBadWorld({ isClean: false });
    cut(b, REGION);
    start();
    expect(states()).toBe('in-sync failed');
    expect([read(2 * REGION), read(2 * REGION)]).toEqual([7, 7]);
  });
});

it('a sector that no leg can read costs no leg, nor what one of them holds beside it', () => {
  const { a, b, read, states } = startBadWorld();
  const [lost, held] = [5 * REGION + 40, 5 * REGION + 140];
  spoil(a, lost);
  spoil(b, lost, held);
  expect([read(lost), read(lost)]).toEqual([-ERRNO.EIO, -ERRNO.EIO]);
  expect(states()).toBe('in-sync in-sync');
  expect([read(held), read(held)]).toEqual([7, 7]);
});

it('says which sectors no leg can read; the rest of the region is copied, and a write heals it', () => {
  const { a, b, set, read, write, events, heal } = startBadWorld();
  const [lost, held] = [5 * REGION + 40, 5 * REGION + 140];
  spoil(a, lost, lost + 1, held);
  spoil(b, lost, lost + 1);
  expect([read(held), read(held)]).toEqual([7, 7]);
  expect(events).toContainEqual(
    expect.objectContaining({
      kind: 'resync-finished',
      skippedRegions: 1,
      unreadable: [{ firstSector: lost, sectors: 2 }],
    }),
  );
  // What only `b` could read is on `a`, too.
  b.fault = ({ op }) => (op === REQ_OP.READ ? ERRNO.EIO : ERRNO.OK);
  expect(read(held)).toBe(7);
  b.fault = () => ERRNO.OK;
  for (const sector of [lost, lost + 1]) expect(write(sector, 9)).toBe(0);
  heal();
  expect(set.legs.map(({ shownState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect([read(lost), read(lost)]).toEqual([9, 9]);
});
