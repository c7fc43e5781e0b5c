import { computeBlockChecksum } from '../../../core/base/nh.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { locateChecksums, locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import { decodeSuperblock } from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture, REGION_SECTORS, type NativeLeg } from './native-fixture.ts';

const REGIONS = 300;
/** Time enough for the cleaner to clean what is idle. */
const BITMAP_CLEAN_MS = 12_000;

const checksumForFill = (fill: number, block: number): number =>
  computeBlockChecksum(new Uint8Array(4096).fill(fill), 0, block);

/** What the leg has for these blocks; a region of these tests is a block. */
function readChecksums(
  fixture: NativeFixture,
  leg: NativeLeg,
  blocks: readonly number[],
): number[] {
  const area = locateChecksums(leg.sectors, {
    dataSectors: fixture.dataSectors,
    regionSectors: REGION_SECTORS,
  });
  const bytes = new Uint8Array((area?.sectors ?? 0) * 512);
  leg.peek(bytes, (area?.firstSector ?? 0) * 512);
  const view = new DataView(bytes.buffer);
  return blocks.map((block) => view.getUint32(block * 4, true));
}

/** Whether the superblocks of a leg say that its sums count. */
function readChecksumFlags(leg: NativeLeg): boolean[] {
  const { a, b } = locateSuperblocks(leg.sectors);
  return [a, b].map((sector) => {
    const bytes = new Uint8Array(8192);
    leg.peek(bytes, sector * 512);
    const decoded = decodeSuperblock(bytes, 0, leg.sectors);
    return decoded.kind === 'valid' && decoded.superblock.hasChecksums;
  });
}

/** Block 5 holds threes, and its region is clean again. */
function createWrittenFixture(): NativeFixture {
  const fixture = new NativeFixture(REGIONS, { sums: true });
  fixture.write(5, 3);
  fixture.advanceTime(BITMAP_CLEAN_MS);
  return fixture;
}

describe('a mirror that keeps checksums', () => {
  it('has them on both legs when a region is clean', () => {
    const fixture = new NativeFixture(REGIONS, { sums: true });
    fixture.write(5, 3);
    fixture.write(200, 4);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
    for (const leg of fixture.legs) {
      expect(readChecksums(fixture, leg, [4, 5, 200])).toEqual([
        0,
        checksumForFill(3, 5),
        checksumForFill(4, 200),
      ]);
      expect(readChecksumFlags(leg)).toEqual([true, true]);
    }
  });

  it('reads and writes none at a start', () => {
    const fixture = createWrittenFixture();
    expect(fixture.stop()).toBe(0);
    fixture.submitted = [];
    fixture.start();
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.submitted.filter(({ area }) => area === 'sums')).toEqual([]);
    expect(fixture.legs.map(readChecksumFlags).flat()).toEqual([true, true, true, true]);
  });

  it('writes them when it is stopped', () => {
    const fixture = new NativeFixture(REGIONS, { sums: true });
    fixture.advanceTime(BITMAP_CLEAN_MS);
    fixture.write(5, 3);
    expect(fixture.stop()).toBe(0);
    for (const leg of fixture.legs)
      expect(readChecksums(fixture, leg, [5])).toEqual([checksumForFill(3, 5)]);
  });

  it('makes those of dirty regions anew after a kill, from what the legs agree on', () => {
    const fixture = new NativeFixture(REGIONS, { sums: true });
    fixture.write(5, 3);
    fixture.write(6, 3);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    fixture.write(5, 4);
    // Another write was under way, and has come to one leg only.
    fixture.write(7, 1);
    at(fixture.legs, 1).overwriteAt(7 * REGION_SECTORS, new Uint8Array(4096).fill(9));
    fixture.start();
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
    for (const leg of fixture.legs) {
      expect(readChecksums(fixture, leg, [5, 6, 7])).toEqual([
        checksumForFill(4, 5),
        checksumForFill(3, 6),
        0,
      ]);
    }
  });

  it('does not know those of regions that were dirty when only one leg is left', () => {
    const fixture = createWrittenFixture();
    fixture.write(5, 4);
    fixture.start([0]);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(readChecksums(fixture, at(fixture.legs, 0), [5])).toEqual([0]);
  });

  it('is a mirror all the same where a leg takes no sums, and says that it has none', () => {
    const fixture = new NativeFixture(REGIONS, { sums: true });
    fixture.advanceTime(BITMAP_CLEAN_MS);
    const [first, second] = fixture.legs;
    at(fixture.legs, 1).failureRule = { op: REQ_OP.WRITE, area: 'sums' };
    fixture.write(5, 3);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.states()).toBe('in-sync in-sync');
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
    expect([first, second].map((leg) => leg && readChecksumFlags(leg)[0])).toEqual([true, false]);
  });

  it('says that they count no more when it is started without them', () => {
    const fixture = createWrittenFixture();
    fixture.stop();
    fixture.keepsChecksums = false;
    fixture.start();
    fixture.write(5, 4);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.legs.map(readChecksumFlags).flat()).toEqual([false, false, false, false]);
    fixture.stop();
    fixture.keepsChecksums = true;
    fixture.start();
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.legs.map((leg) => readChecksums(fixture, leg, [5]))).toEqual([[0], [0]]);
    expect(fixture.legs.map(readChecksumFlags).flat()).toEqual([true, true, true, true]);
  });

  it('gives a leg that comes back what changed while it was out', () => {
    const fixture = createWrittenFixture();
    fixture.start([0]);
    fixture.write(5, 4);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    fixture.stop();
    fixture.reAddsStaleLegs = true;
    fixture.start();
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.states()).toBe('in-sync in-sync');
    expect(fixture.legs.map((leg) => readChecksums(fixture, leg, [5]))).toEqual(
      fixture.legs.map(() => [checksumForFill(4, 5)]),
    );
    expect(fixture.legs.map(readChecksumFlags).flat()).toEqual([true, true, true, true]);
  });
});
