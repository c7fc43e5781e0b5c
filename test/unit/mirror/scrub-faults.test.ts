// Tests a scrub of a mirror without checksums while other things go wrong. MirrorFixture provides a
// mirror on in-memory legs with a simulated clock, in which a region is one 4 KiB block.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';
import { editable } from '../../support/editable.ts';

/** Returns a mirror whose clean region 3 holds the byte 1, except on leg 0. */
function createFixture(): MirrorFixture {
  const fixture = new MirrorFixture(10);
  fixture.write(3, 1);
  fixture.advanceTime(20_000);
  at(fixture.legs, 0).overwriteAt(3 * REGION_SECTORS, new Uint8Array(4096).fill(9));
  fixture.drain();
  return fixture;
}

it('keeps the good copy if a flush fails on all legs during a repair', () => {
  const fixture = createFixture();
  const { mirror, legs } = fixture;
  const good = at(legs, 1);
  const submit = good.submit.bind(good);
  let hasFailed = false;
  good.submit = (bio) => {
    // Fail the flush when the repair reads the region again, after marking it as dirty.
    if (!hasFailed && bio.op === REQ_OP.READ && mirror.pendingWrites.hasWrites(3)) {
      hasFailed = true;
      mirror.legErrors.handleLostWrites(ERRNO.EIO);
    }
    submit(bio);
  };
  mirror.scrub.start({ fromLeg: 1 }, true);
  fixture.advanceTime(5000);
  expect(hasFailed).toBe(true);
  expect(legs.map((leg) => fixture.readImage(leg)[3 * 4096])).toEqual([1, 1]);
});

it('remembers earlier mismatches after a scrub that skipped their region', () => {
  const fixture = createFixture();
  const { scrub, legs } = fixture.mirror;
  scrub.start('checksums', true);
  fixture.drain();
  editable(at(legs, 1).outOfSync).setRange(3, 3);
  scrub.start('checksums', true);
  fixture.drain();
  expect(scrub.status()).toMatchObject({
    state: 'done',
    mismatchedSectors: 0,
    mismatchedBytes: 4096,
  });
});

it('ejects a leg that has become a different export, instead of rewriting its blocks', () => {
  const fixture = new MirrorFixture(10);
  const replaced = at(fixture.legs, 1);
  const submit = replaced.submit.bind(replaced);
  replaced.submit = (bio) => {
    if (bio.op !== REQ_OP.READ) submit(bio);
    else {
      bio.error = ERRNO.REPLACED;
      fixture.loop.defer(bio);
    }
  };
  fixture.mirror.scrub.start('checksums', true);
  fixture.advanceTime(1000);
  expect(fixture.states()).toBe('in-sync failed');
  expect(fixture.countDataSectors(1, REQ_OP.WRITE)).toBe(0);
});
