// Tests that a mirror handles every errno of a disk like EIO. None may pass for one of dmiod's own errors.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { DISK_ERRNO_NAMES } from '../../support/disk-errnos.ts';
import { MirrorFixture, REGION_SECTORS, type FixtureLeg } from './mirror-fixture.ts';

const REGION = 3;
const SECTOR = REGION * REGION_SECTORS;

function createFixture(): MirrorFixture {
  const fixture = new MirrorFixture(10, { checksums: true, zeroed: true });
  fixture.write(REGION, 1);
  fixture.advanceTime(20_000);
  fixture.submitted = [];
  return fixture;
}

/** Fails each `op` that includes SECTOR. */
function injectFault(leg: FixtureLeg, op: ReqOp, errno: number): void {
  const submit = leg.submit.bind(leg);
  leg.submit = (bio) => {
    const isHit = bio.sector <= SECTOR && SECTOR < bio.sector + bio.sectors;
    if (bio.op === op && isHit) leg.loop.defer(Object.assign(bio, { error: errno }));
    else submit(bio);
  };
}

function scrub(fixture: MirrorFixture): void {
  fixture.mirror.scrub.start('checksums', true);
  fixture.advanceTime(5000);
}

describe.each(DISK_ERRNO_NAMES)('%s from a disk', (name) => {
  it('makes a scrub rewrite the whole 4 KiB block, without a report of corruption', () => {
    const fixture = createFixture();
    injectFault(at(fixture.legs, 0), REQ_OP.READ, ERRNO[name]);
    scrub(fixture);
    expect(fixture.countDataSectors(0, REQ_OP.WRITE)).toBe(REGION_SECTORS);
    for (let i = 0; i < 2; i += 1) expect(fixture.read(REGION)).toBe(0);
    expect(at(fixture.mirror.legs, 0).needsScrub).toBe(false);
  });

  it('makes a block bad if no leg can read it, unless the disks are offline', () => {
    const fixture = createFixture();
    for (const leg of fixture.legs) injectFault(leg, REQ_OP.READ, ERRNO[name]);
    scrub(fixture);
    expect(fixture.mirror.badBlocks.overlaps(SECTOR, 1)).toBe(name !== 'ENODEV');
  });

  it('ejects the leg after a write, which succeeds on the other leg', () => {
    const fixture = createFixture();
    injectFault(at(fixture.legs, 1), REQ_OP.WRITE, ERRNO[name]);
    expect(fixture.write(REGION, 2)).toBe(0);
    expect(fixture.states()).toBe('in-sync failed');
    expect(at(fixture.mirror.legs, 1).health.reason).toEqual({
      code: 'io-error',
      operation: 'write',
      errno: name,
    });
  });
});
