// Tests a repairing scrub while the write-intent bitmap cannot be written. MirrorFixture provides a
// mirror on in-memory legs with a simulated clock.
import { REQ_OP } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';

/**
 * Corrupts region 3 on leg 0 while the region is clean. Then runs a scrub that repairs from leg 1,
 * while bitmap writes fail on both legs. The returned fixture has logged only the bios of the
 * scrub.
 */
function scrubWithUnwritableBitmap(): MirrorFixture {
  const fixture = new MirrorFixture(10, { legs: 2 });
  fixture.write(3, 1);
  // Wait until the region is marked as clean. Like any write, the repair then has to mark the
  // region as dirty first, which needs a bitmap write.
  fixture.advanceTime(20_000);
  at(fixture.legs, 0).overwriteAt(3 * REGION_SECTORS, new Uint8Array(REGION_SECTORS * 512).fill(9));
  fixture.drain();
  for (const leg of fixture.legs) leg.failureRule = { op: REQ_OP.WRITE, area: 'bitmap' };
  fixture.submitted = [];
  expect(fixture.mirror.scrub.start({ fromLeg: 1 }, true)).toBeNull();
  fixture.drain();
  return fixture;
}

describe('a repair whose region cannot be marked as dirty', () => {
  it('reports the mismatch as unrepaired', () => {
    expect(scrubWithUnwritableBitmap().mirror.scrub.status()).toMatchObject({
      state: 'done',
      mismatchedSectors: REGION_SECTORS,
      repairedSectors: 0,
    });
  });

  it('does not overwrite the good leg', () => {
    expect(scrubWithUnwritableBitmap().countDataSectors(1, REQ_OP.WRITE)).toBe(0);
  });
});
