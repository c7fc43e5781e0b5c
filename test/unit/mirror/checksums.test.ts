/*
 * Tests when a mirror writes its per-block data checksums to the legs, and when the checksums
 * remain valid across restarts, crashes and leg failures.
 *
 * The tests use `MirrorFixture`, a mirror on in-memory legs with real on-disk metadata. One region
 * is one 4 KiB block, so region and block numbers are equal. Calling `start` without `stop`
 * simulates a crash. A stored checksum of 0 means unknown.
 *
 * A region is dirty from a write until the mirror clears its bit in the write-intent bitmap, and
 * clean afterward. `start([0])` starts the mirror with leg 0 alone.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { computeBlockChecksum } from '../../../core/base/nh.ts';
import { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { getPayloadOffset, REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import {
  locateBitmap,
  locateChecksums,
  locateSuperblocks,
} from '../../../core/mirror/format/layout.ts';
import { decodeSuperblock } from '../../../core/mirror/format/superblock.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { removeLeg } from '../../../core/mirror/legs/membership.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS, type FixtureLeg } from './mirror-fixture.ts';

const REGIONS = 300;
/**
 * Long enough for the mirror to clear the write-intent bits of regions that are no longer written.
 */
const BITMAP_CLEAN_MS = 12_000;

/** Returns the checksum of block number `block` if all its bytes are `fill`. */
const checksumForFill = (fill: number, block: number): number =>
  computeBlockChecksum(new Uint8Array(4096).fill(fill), 0, block);

/** Returns the checksums that `leg` stores for the given blocks. */
function readChecksums(
  fixture: MirrorFixture,
  leg: FixtureLeg,
  blocks: readonly number[],
): number[] {
  const area = locateChecksums(leg.sectors, {
    dataSectors: fixture.dataSectors,
    regionSectors: REGION_SECTORS,
  });
  const bytes = new Uint8Array((area?.sectors ?? 0) * 512);
  leg.peek(bytes, (area?.firstSector ?? 0) * 512);
  const view = new DataView(bytes.buffer);
  return blocks.map((block) => view.getInt32(block * 4, true));
}

/**
 * Returns, for superblock copies A and B of `leg`, whether the copy declares the leg's checksums
 * valid. An invalid copy gives false.
 */
function readChecksumFlags(leg: FixtureLeg): boolean[] {
  const { a, b } = locateSuperblocks(leg.sectors);
  return [a, b].map((sector) => {
    const bytes = new Uint8Array(8192);
    leg.peek(bytes, sector * 512);
    const decoded = decodeSuperblock(bytes, 0, leg.sectors);
    return decoded.kind === 'valid' && decoded.superblock.hasChecksums;
  });
}

/** Returns a mirror in which block 5 is filled with the byte 3 and its region is clean again. */
function createWrittenFixture(): MirrorFixture {
  const fixture = new MirrorFixture(REGIONS, { checksums: true });
  fixture.write(5, 3);
  fixture.advanceTime(BITMAP_CLEAN_MS);
  return fixture;
}

describe('a mirror with checksums', () => {
  it('has stored the checksums on both legs by the time a region is clean', () => {
    const fixture = new MirrorFixture(REGIONS, { checksums: true });
    fixture.write(5, 3);
    fixture.write(200, 4);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
    for (const leg of fixture.legs) {
      expect(readChecksums(fixture, leg, [4, 5, 200])).toEqual([
        checksumForFill(0, 4),
        checksumForFill(3, 5),
        checksumForFill(4, 200),
      ]);
      expect(readChecksumFlags(leg)).toEqual([true, true]);
    }
  });

  it('does no checksum I/O when it starts after a clean stop', () => {
    const fixture = createWrittenFixture();
    expect(fixture.stop()).toBe(0);
    fixture.submitted = [];
    fixture.start();
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.submitted.filter(({ area }) => area === 'checksums')).toEqual([]);
    expect(fixture.legs.map(readChecksumFlags).flat()).toEqual([true, true, true, true]);
  });

  it('writes pending checksums when it stops', () => {
    const fixture = new MirrorFixture(REGIONS, { checksums: true });
    fixture.advanceTime(BITMAP_CLEAN_MS);
    fixture.write(5, 3);
    expect(fixture.stop()).toBe(0);
    for (const leg of fixture.legs)
      expect(readChecksums(fixture, leg, [5])).toEqual([checksumForFill(3, 5)]);
  });

  it('recomputes the checksums of dirty regions after a crash', () => {
    const fixture = new MirrorFixture(REGIONS, { checksums: true });
    fixture.write(5, 3);
    fixture.write(6, 3);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    fixture.write(5, 4);
    // Simulate an interrupted write that leaves the legs with different data in block 7.
    fixture.write(7, 1);
    at(fixture.legs, 1).overwriteAt(7 * REGION_SECTORS, new Uint8Array(4096).fill(9));
    fixture.start();
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
    for (const leg of fixture.legs) {
      expect(readChecksums(fixture, leg, [5, 6, 7])).toEqual([
        checksumForFill(4, 5),
        checksumForFill(3, 6),
        checksumForFill(1, 7),
      ]);
    }
  });

  it('recomputes the checksums of dirty regions if only one leg is left after a crash', () => {
    const fixture = createWrittenFixture();
    fixture.write(5, 4);
    fixture.start([0]);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(readChecksums(fixture, at(fixture.legs, 0), [5])).toEqual([checksumForFill(4, 5)]);
  });

  it('keeps a leg in sync if its checksum writes fail, and marks its checksums as invalid', () => {
    const fixture = new MirrorFixture(REGIONS, { checksums: true });
    fixture.advanceTime(BITMAP_CLEAN_MS);
    const [first, second] = fixture.legs;
    at(fixture.legs, 1).failureRule = { op: REQ_OP.WRITE, area: 'checksums' };
    fixture.write(5, 3);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.states()).toBe('in-sync in-sync');
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
    expect([first, second].map((leg) => leg && readChecksumFlags(leg)[0])).toEqual([true, false]);
  });

  it('invalidates the stored checksums when it starts with checksums disabled, and recomputes them once enabled', () => {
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
    expect(fixture.legs.map((leg) => readChecksums(fixture, leg, [5]))).toEqual(
      fixture.legs.map(() => [checksumForFill(4, 5)]),
    );
    expect(fixture.legs.map(readChecksumFlags).flat()).toEqual([true, true, true, true]);
  });

  it('gives a re-added leg the checksums that changed during its absence', () => {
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

const getCoverage = ({ mirror }: MirrorFixture): number | null =>
  getMirrorStatus(mirror).checksumCoverage;

const countChecksumBios = ({ submitted }: MirrorFixture): number =>
  submitted.filter(({ leg, area }) => leg === 0 && area === 'checksums').length;

/** Returns a mirror on zeroed legs whose checksums are valid, with an empty log of bios. */
function createZeroedFixture(regions: number, options: MirrorFixture['mirrorOptions'] = {}) {
  const fixture = new MirrorFixture(regions, { checksums: true, zeroed: true });
  fixture.stop();
  fixture.mirrorOptions = options;
  fixture.start();
  fixture.submitted = [];
  return fixture;
}

describe('the checksum writeback', () => {
  it('stores adjacent units with one request, and needs no read for unused units', () => {
    const fixture = createZeroedFixture(4096);
    for (const expectedBios of [1, 2]) {
      fixture.submitted = [];
      for (const block of [3000, 5, 2000, 4000]) fixture.write(block, 3);
      fixture.advanceTime(1000);
      expect(countChecksumBios(fixture)).toBe(expectedBios);
    }
    expect(readChecksums(fixture, at(fixture.legs, 1), [2000])).toEqual([checksumForFill(3, 2000)]);
  });

  it('does no checksum I/O when never-written space is zeroed', () => {
    const fixture = createZeroedFixture(4096);
    expect(fixture.writeSectors(0, fixture.dataSectors, 0, REQ_OP.WRITE_ZEROES)).toBe(0);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(countChecksumBios(fixture)).toBe(0);
  });

  it('delays writes while the table is full, and loses no checksum', () => {
    const fixture = createZeroedFixture(REGIONS, { checksumLimits: { maxTableEntries: 1 } });
    const leg = at(fixture.legs, 1);
    leg.heldArea = 'checksums';
    expect([fixture.write(5, 3), fixture.write(200, 4)]).toEqual([0, -1]);
    leg.heldArea = null;
    for (const bio of leg.held.splice(0)) leg.submit(bio);
    fixture.drain();
    expect(fixture.completedErrnos).toEqual([0, 0]);
    expect(readChecksums(fixture, leg, [5, 200])).toEqual([
      checksumForFill(3, 5),
      checksumForFill(4, 200),
    ]);
  });

  it('retries checksums that no leg could store, and keeps their region dirty meanwhile', () => {
    const fixture = createZeroedFixture(REGIONS);
    for (const leg of fixture.legs) leg.failureRule = { op: REQ_OP.WRITE, area: 'checksums' };
    fixture.write(5, 3);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(1);
    for (const leg of fixture.legs) leg.failureRule = null;
    fixture.advanceTime(3 * BITMAP_CLEAN_MS);
    expect(fixture.mirror.dirtyLog.dirtyCount).toBe(0);
    expect(readChecksums(fixture, at(fixture.legs, 0), [5])).toEqual([checksumForFill(3, 5)]);
  });
});

describe('a removed leg', () => {
  it('keeps only the regions dirty whose checksums it has not received', () => {
    const fixture = createZeroedFixture(REGIONS);
    fixture.write(5, 3);
    fixture.advanceTime(1500);
    fixture.write(200, 4);
    removeLeg(fixture.mirror, at(fixture.mirror.legs, 1), () => undefined);
    fixture.drain();
    const leg = at(fixture.legs, 1);
    const states = fixture
      .readImage(leg)
      .subarray(getPayloadOffset(locateBitmap(leg.sectors, REGIONS) * 512));
    expect([states[5], states[200]]).toEqual([REGION_STATE.CLEAN, REGION_STATE.DIRTY]);
  });
});

describe('a partial write', () => {
  it('does not certify a block that is corrupt on all legs', () => {
    const fixture = createZeroedFixture(REGIONS, { verifyReads: true });
    fixture.write(5, 3);
    for (const leg of fixture.legs) leg.overwriteAt(5 * 8 + 7, new Uint8Array(512).fill(9));
    expect(fixture.writeSectors(5 * 8, 1, 4)).toBe(0);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(fixture.read(5)).toBe(ERRNO.BAD_CHECKSUM);
    fixture.write(5, 4);
    expect(fixture.read(5)).toBe(0);
  });
});

describe('the checksum coverage', () => {
  it('is null without checksums', () => {
    expect(getCoverage(new MirrorFixture(REGIONS))).toBeNull();
  });

  it('counts only written data, and survives a restart while data is unreadable', () => {
    const fixture = new MirrorFixture(REGIONS, { zeroed: true, legs: 1 });
    const leg = at(fixture.legs, 0);
    fixture.write(5, 3);
    fixture.stop();
    fixture.keepsChecksums = true;
    leg.failureRule = { op: REQ_OP.READ, area: 'data' };
    for (let i = 0; i < 2; i += 1) {
      fixture.start();
      fixture.write(200, 4);
      fixture.advanceTime(BITMAP_CLEAN_MS);
      expect(getCoverage(fixture)).toBe(0.5);
      fixture.stop();
    }
    leg.failureRule = null;
    fixture.start();
    fixture.advanceTime(BITMAP_CLEAN_MS);
    expect(getCoverage(fixture)).toBe(1);
    expect(readChecksums(fixture, leg, [4, 5])).toEqual([0, checksumForFill(3, 5)]);
  });
});

describe('a verified read', () => {
  const BLOCKS = 3072;

  /** Returns a restarted mirror with three units of checksums, and a function that counts reads. */
  function createColdFixture(): [MirrorFixture, (block: number, sectors: number) => number[]] {
    const fixture = createZeroedFixture(BLOCKS, { verifyReads: true });
    for (const block of [5, 6, 2047, 2048]) fixture.write(block, 3);
    fixture.stop();
    fixture.start();
    const countReads = (): number =>
      fixture.submitted.filter(({ op }) => op === REQ_OP.READ).length;
    const read = (block: number, sectors: number): number[] => {
      const before = countReads();
      const bio = new Bio();
      Object.assign(bio, { op: REQ_OP.READ, sector: block * 8, sectors });
      bio.setBuffer(new Uint8Array(sectors * 512), 0, sectors * 512);
      let errno = -1;
      bio.owner = { endIo: ({ error }) => void (errno = error) };
      fixture.mirror.map(bio);
      const atOnce = countReads() - before;
      fixture.advanceTime(1, 1);
      return [errno, atOnce, countReads() - before];
    };
    return [fixture, read];
  }

  it('submits one extra read together with the data, and none once the checksums are cached', () => {
    const [, read] = createColdFixture();
    expect(read(5, 8)).toEqual([0, 2, 2]);
    // The next read goes to the other leg, whose own checksums do not count.
    expect(read(6, 8)).toEqual([0, 2, 2]);
    for (const block of [5, 6]) expect(read(block, 8)).toEqual([0, 1, 1]);
  });

  it.each([
    ['the other leg', 1, () => undefined],
    ['the other leg after one long seek', 1, (leg: Leg) => leg.latency.markSlow(50)],
    ['its own leg if the other is slow', 0, (leg: Leg) => leg.latency.markSlow(500)],
    [
      'its own leg if only the other is a hard disk',
      0,
      (leg: Leg) => {
        for (let i = 0; i < 100; i += 1) leg.stats.record(REQ_OP.READ, 8, 13, ERRNO.OK);
        leg.latency.markSlow(13);
      },
    ],
    [
      'its own leg if the other is remote',
      0,
      (leg: Leg) => Object.assign(leg.attachedDevice, { remote: {} }),
    ],
  ])('takes the checksums from %s', (_, expectedLeg, prepare) => {
    const [fixture, read] = createColdFixture();
    fixture.mirror.reconfigure({ verifyReads: true, readPolicy: { kind: 'prefer', leg: 0 } });
    prepare(at(fixture.mirror.legs, 1));
    fixture.submitted = [];
    expect(read(5, 8)[0]).toBe(0);
    expect(fixture.submitted.filter(({ area }) => area === 'checksums')).toMatchObject([
      { leg: expectedLeg },
    ]);
  });

  it('waits only once for the checksums of a hung leg', () => {
    const [fixture, read] = createColdFixture();
    fixture.mirror.reconfigure({ verifyReads: true, readPolicy: { kind: 'prefer', leg: 0 } });
    at(fixture.legs, 1).submit = () => undefined;
    expect(read(5, 8)[0]).toBe(-1);
    fixture.advanceTime(1000);
    expect(read(2048, 8)).toEqual([0, 2, 2]);
  });

  it('needs one extra read if it spans two units of checksums', () => {
    expect(createColdFixture()[1](2047, 16)).toEqual([0, 2, 2]);
  });

  it('needs one extra read for space that was never written', () => {
    expect(createColdFixture()[1](100, 8)).toEqual([0, 2, 2]);
  });

  it('consults the other legs if a leg has lost both the data and its checksum', () => {
    const [fixture, read] = createColdFixture();
    const leg = at(fixture.legs, 0);
    const size = { dataSectors: fixture.dataSectors, regionSectors: REGION_SECTORS };
    for (const sector of [5 * 8, locateChecksums(leg.sectors, size)?.firstSector ?? 0])
      leg.overwriteAt(sector, new Uint8Array(4096));
    fixture.mirror.reconfigure({ verifyReads: true, readPolicy: { kind: 'prefer', leg: 0 } });
    expect(read(5, 8)[0]).toBe(0);
    expect(fixture.mirror.legs[0]?.healedBlocks).toBe(1);
  });
});
