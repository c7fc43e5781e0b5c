// Tests a mirror of SATA SSDs, which zero a range by a discard. That takes as long as reading the range, and
// the discarded data can return after a power cut.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, type FixtureLeg } from './mirror-fixture.ts';

const REGION_SECTORS = 2048;
const REGIONS = 8;
const SECTORS = REGIONS * REGION_SECTORS;
const OLD_BYTE = 7;

/** Returns a mirror whose disks hold OLD_BYTE, and a function that returns the data of a leg without its discards. */
function createSsdMirror(
  options: { checksums?: boolean; isUnzeroed?: boolean; legs?: number } = {},
) {
  const layout = { zeroed: true, checksums: true, regionSectors: REGION_SECTORS, ...options };
  const fixture = new MirrorFixture(REGIONS, layout);
  const oldData = new Uint8Array(SECTORS * 512).fill(OLD_BYTE);
  if (options.isUnzeroed !== true) fixture.writeSectors(0, SECTORS, OLD_BYTE);
  const lastWrites = new Map<FixtureLeg, Uint8Array>();
  for (const leg of fixture.legs) {
    const written = oldData.slice();
    const execute = leg.submit.bind(leg);
    Object.assign(leg, { limits: { ...leg.limits, isDisk: true, slowZeroes: true } });
    lastWrites.set(leg, written);
    leg.submit = (bio): void => {
      execute(bio);
      const isWritten = bio.op === REQ_OP.WRITE || (bio.flags & REQ_FLAG.NOUNMAP) !== 0;
      const range = written.subarray(bio.sector * 512, (bio.sector + bio.sectors) * 512);
      if (isWritten) leg.peek(range, bio.sector * 512);
    };
  }
  const readWritten = (leg: FixtureLeg): Uint8Array => lastWrites.get(leg) ?? oldData;
  return { fixture, readWritten };
}

function discard(fixture: MirrorFixture, sector = 0, sectors = SECTORS): unknown {
  fixture.submitted = [];
  expect(fixture.writeSectors(sector, sectors, 0, REQ_OP.DISCARD)).toBe(ERRNO.OK);
  const bios = fixture.submitted.filter(({ leg, op }) => leg === 0 && op === REQ_OP.DISCARD);
  return bios.map((bio) => [bio.sector, bio.sectors]);
}

describe('a repeated discard', () => {
  it('reaches no leg, even after a restart, and leaves the bitmap clean', () => {
    const { fixture } = createSsdMirror();
    expect(discard(fixture)).toEqual([[0, SECTORS]]);
    expect(discard(fixture, 3, SECTORS - 5)).toEqual([]);
    expect(fixture.stop()).toBe(ERRNO.OK);
    fixture.start();
    expect(discard(fixture)).toEqual([]);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
  });

  it('reaches the blocks that have been written since', () => {
    const { fixture } = createSsdMirror();
    discard(fixture);
    fixture.writeSectors(4099, 20, 5);
    expect(discard(fixture)).toEqual([[4096, 24]]);
    const image = fixture.readImage(at(fixture.legs, 1), SECTORS);
    expect(image.every((byte) => byte === 0)).toBe(true);
  });

  it('reaches a bad block, and thereby repairs it', () => {
    const { fixture } = createSsdMirror();
    discard(fixture);
    fixture.mirror.badBlocks.add(800, 2);
    expect(discard(fixture)).toEqual([[800, 8]]);
    expect(fixture.mirror.badBlocks.ranges).toEqual([]);
  });

  it('reaches the legs of a mirror without checksums', () => {
    const { fixture } = createSsdMirror({ checksums: false });
    discard(fixture);
    expect(discard(fixture)).toEqual([[0, SECTORS]]);
  });
});

describe("a client's zeros survive the return of discarded data", () => {
  const RANGE = [5 * REGION_SECTORS, REGION_SECTORS] as const;

  function expectZeros({ fixture, readWritten }: ReturnType<typeof createSsdMirror>): void {
    for (const leg of fixture.legs) {
      const bytes = readWritten(leg).subarray(RANGE[0] * 512, (RANGE[0] + RANGE[1]) * 512);
      expect(bytes.indexOf(OLD_BYTE)).toBe(-1);
    }
  }

  describe.each([
    ['WRITE', REQ_OP.WRITE],
    ['WRITE_ZEROES', REQ_OP.WRITE_ZEROES],
  ] as const)('as a %s', (_, op) => {
    it('after a discard', () => {
      const mirror = createSsdMirror();
      discard(mirror.fixture);
      expect(mirror.fixture.writeSectors(...RANGE, 0, op)).toBe(ERRNO.OK);
      expectZeros(mirror);
    });

    it('in new space', () => {
      const mirror = createSsdMirror({ isUnzeroed: true });
      expect(mirror.fixture.writeSectors(...RANGE, 0, op)).toBe(ERRNO.OK);
      expectZeros(mirror);
    });
  });

  it.each([true, false])('after a resync, with checksums=%s', (checksums) => {
    const mirror = createSsdMirror({ checksums });
    const { fixture } = mirror;
    const leg = at(fixture.mirror.legs, 1);
    failLeg(fixture.mirror, leg, () => undefined);
    fixture.writeSectors(...RANGE, 0);
    reAddLeg(fixture.mirror, leg, at(fixture.legs, 1), false, () => undefined);
    fixture.advanceTime(1000);
    expect(fixture.states()).toBe('in-sync in-sync');
    expectZeros(mirror);
  });

  it('after a resync that also writes to a hard disk', () => {
    const mirror = createSsdMirror({ legs: 3 });
    const { fixture } = mirror;
    const hardDisk = at(fixture.legs, 2);
    Object.assign(hardDisk, { limits: { ...hardDisk.limits, slowZeroes: false } });
    expect(fixture.stop()).toBe(ERRNO.OK);
    fixture.start([0]);
    fixture.writeSectors(...RANGE, 0);
    expect(fixture.stop()).toBe(ERRNO.OK);
    fixture.reAddsStaleLegs = true;
    fixture.start();
    fixture.advanceTime(1000);
    expect(fixture.states()).toBe('in-sync in-sync in-sync');
    expectZeros(mirror);
  });
});
