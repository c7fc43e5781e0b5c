// Counts the seeks and flushes that a mirror asks of its legs, with the regions of 8 MiB that a disk of 8 TB
// gets. A seek is a request that does not start where the previous request to that leg ended.
import { ERRNO } from '../../../core/base/errno.ts';
import { Bio, BioVec } from '../../../core/block/bio.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { planTransfers } from '../../../core/mirror/background/transfer-plan.ts';
import { getChecksumArea } from '../../../core/mirror/checksums/io.ts';
import { addLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, FixtureLeg } from './mirror-fixture.ts';
import { makeUuid } from './superblock-builders.ts';

const MIB = 2 ** 20;
const MIB_SECTORS = 2048;
const REGION_SECTORS = 8 * MIB_SECTORS;
const REGIONS = 32;
/** The data that one unit of checksums covers. */
const UNIT_DATA_SECTORS = 4 * MIB_SECTORS;
const UNIT_SECTORS = 8;

/** Returns a mirror with empty caches, in which the first block of every 4 MiB has been written. */
function createMirror(regions = REGIONS): MirrorFixture {
  const options = { zeroed: true, checksums: true, regionSectors: REGION_SECTORS };
  const fixture = new MirrorFixture(regions, options);
  fixture.mirrorOptions = { readPolicy: { kind: 'least-pending' }, verifyReads: true };
  for (let sector = 0; sector < fixture.dataSectors; sector += UNIT_DATA_SECTORS)
    fixture.writeSectors(sector, 8, 1);
  restart(fixture);
  return fixture;
}

/** Returns a mirror in which every block has a checksum, because a scrub has filled in those of the zeros. */
function createFullMirror(): MirrorFixture {
  const fixture = createMirror();
  scrub(fixture);
  restart(fixture);
  return fixture;
}

function restart(fixture: MirrorFixture): void {
  expect(fixture.stop()).toBe(0);
  fixture.start();
  fixture.submitted = [];
}

function scrub(fixture: MirrorFixture): void {
  expect(fixture.mirror.scrub.start('none', true)).toBeNull();
  fixture.drain();
  expect(fixture.mirror.scrub.status()).toMatchObject({ state: 'done', mismatchedSectors: 0 });
}

/** Starts to rebuild the mirror from leg 0 onto a new leg 2, whose data stays unstored. */
function startRebuild(fixture: MirrorFixture): void {
  const device = new FixtureLeg(fixture, 2);
  const submit = device.submit.bind(device);
  device.submit = (bio): void => {
    if (bio.op !== REQ_OP.WRITE || bio.sector >= fixture.dataSectors) {
      submit(bio);
      return;
    }
    const { op, sector, sectors } = bio;
    fixture.submitted.push({ leg: 2, op, area: 'data', sector, sectors });
    bio.error = ERRNO.OK;
    fixture.loop.defer(bio);
  };
  fixture.mirror.legErrors.handleMetadataError(at(fixture.mirror.legs, 1), ERRNO.EIO);
  fixture.drain();
  fixture.submitted = [];
  addLeg(
    fixture.mirror,
    { name: 'new', uuid: makeUuid(2), device, writeMostly: false, replaces: null },
    () => undefined,
  );
  fixture.drain();
}

function delayWrites({ legs, clock }: MirrorFixture, delayMs: number): void {
  const device = at(legs, 0);
  const submit = device.submit.bind(device);
  device.submit = (bio): void => {
    if (bio.op === REQ_OP.WRITE) clock.after(delayMs, () => submit(bio));
    else submit(bio);
  };
}

/** Reads `sectors` at each of the `starts`, with `depth` reads in flight. */
function read(fixture: MirrorFixture, starts: number[], sectors: number, depth: number): void {
  const remaining = starts.values();
  const errnos: number[] = [];
  const readNext = (buffer: Uint8Array): void => {
    const { value: sector } = remaining.next();
    if (sector === undefined) return;
    const vecs = [new BioVec(buffer, 0, buffer.length)];
    const bio = Object.assign(new Bio(), { op: REQ_OP.READ, sector, sectors, vecs, vecCount: 1 });
    bio.owner = {
      endIo: ({ error }) => {
        errnos.push(error);
        readNext(buffer);
      },
    };
    fixture.mirror.map(bio);
  };
  for (let i = 0; i < depth; i += 1) readNext(new Uint8Array(sectors * 512));
  fixture.drain();
  expect(errnos).toEqual(starts.map(() => ERRNO.OK));
}

function readAll(fixture: MirrorFixture, sectors: number, depth: number): void {
  const starts = Array.from({ length: fixture.dataSectors / sectors }, (_, i) => i * sectors);
  read(fixture, starts, sectors, depth);
}

function listBios({ submitted }: MirrorFixture, leg: number, op: ReqOp, area = 'data') {
  return submitted.filter((bio) => bio.leg === leg && bio.op === op && bio.area === area);
}

/** Counts the seeks to the data and the checksums. Those within the other metadata do not grow with the data. */
function countSeeks({ submitted }: MirrorFixture, leg: number): number {
  const bios = submitted.filter((bio) => bio.leg === leg && bio.op !== REQ_OP.FLUSH);
  return bios.filter(({ area, sector }, i) => {
    const previous = bios[i - 1];
    const isAdjacent = previous !== undefined && previous.sector + previous.sectors === sector;
    return !isAdjacent && (area === 'data' || area === 'checksums');
  }).length;
}

describe('a mirror of 256 MiB', () => {
  let fixture: MirrorFixture;
  beforeAll(() => {
    fixture = createFullMirror();
  });
  beforeEach(() => restart(fixture));

  it('serves a sequential reader from one leg, and its checksums from the other', () => {
    readAll(fixture, 256, 2);
    expect([countSeeks(fixture, 0), countSeeks(fixture, 1)]).toEqual([1, 1]);
    expect(listBios(fixture, 1, REQ_OP.READ, 'checksums').length).toBeLessThanOrEqual(5);
  });

  it('shares a deep queue of sequential reads between the legs in runs of 1 MiB or more', () => {
    readAll(fixture, 256, 64);
    for (const leg of [0, 1]) {
      expect(listBios(fixture, leg, REQ_OP.READ).length).toBeGreaterThan(900);
      expect(countSeeks(fixture, leg)).toBeLessThan(128);
    }
  });

  it('scrubs with a few seeks, and reads all checksums from each leg again every time', () => {
    for (let pass = 0; pass < 2; pass += 1) {
      fixture.submitted = [];
      scrub(fixture);
      for (const leg of [0, 1]) {
        const reads = listBios(fixture, leg, REQ_OP.READ, 'checksums');
        expect(reads.reduce((sum, { sectors }) => sum + sectors, 0)).toBe(64 * UNIT_SECTORS);
        expect(countSeeks(fixture, leg)).toBeLessThanOrEqual(10);
      }
    }
  });

  it('rewrites only the unreadable unit if reading checksums ahead fails', () => {
    const device = at(fixture.legs, 1);
    const area = getChecksumArea(fixture.mirror, at(fixture.mirror.legs, 1));
    const badSector = (area?.firstSector ?? 0) + 20 * UNIT_SECTORS;
    const submit = device.submit.bind(device);
    device.submit = (bio): void => {
      const isHit = bio.sector <= badSector && badSector < bio.sector + bio.sectors;
      if (isHit && bio.op === REQ_OP.WRITE) device.submit = submit;
      if (!isHit || bio.op !== REQ_OP.READ) {
        submit(bio);
        return;
      }
      bio.error = ERRNO.EIO;
      fixture.loop.defer(bio);
    };
    scrub(fixture);
    expect(listBios(fixture, 1, REQ_OP.WRITE, 'checksums')).toMatchObject([
      { sector: badSector, sectors: UNIT_SECTORS },
    ]);
  });
});

it('rebuilds 256 MiB with a few seeks and flushes', () => {
  const fixture = createMirror();
  startRebuild(fixture);
  expect(fixture.states()).toBe('in-sync failed in-sync');
  expect(countSeeks(fixture, 0)).toBeLessThanOrEqual(14);
  expect(countSeeks(fixture, 2)).toBeLessThanOrEqual(10);
  expect(listBios(fixture, 2, REQ_OP.FLUSH).length).toBeLessThanOrEqual(10);
});

it('saves the progress of a rebuild less often if that takes long', () => {
  const fixture = createMirror();
  fixture.mirror.throttle.limits = { min: 8 * MIB, max: 8 * MIB };
  startRebuild(fixture);
  delayWrites(fixture, 100);
  fixture.submitted = [];
  fixture.advanceTime(25_000, 50);
  expect(listBios(fixture, 0, REQ_OP.WRITE, 'bitmap')).toHaveLength(3);
});

it('seeks to the bitmap about 20 times for random writes to a file of 2 GiB', () => {
  const fixture = createMirror(256);
  delayWrites(fixture, 20);
  for (let i = 0; i < 256; i += 1) {
    const done = fixture.completedErrnos.length;
    fixture.writeSectors(((i * 101) % 256) * REGION_SECTORS, 16, 2);
    while (fixture.completedErrnos.length === done) fixture.advanceTime(20, 20);
  }
  expect(listBios(fixture, 0, REQ_OP.WRITE, 'bitmap').length).toBeLessThan(25);
});

it.each([
  [0.5, 2, 0.5, 8],
  [2, 2, 2, 8],
  [8, 2, 8, 2],
  [8, 3, 4, 1],
  [32, 1, 8, 1],
  [0.5, 64, 0.25, 1],
])(
  'transfers regions of %d MiB with %d buffers in chunks of %d MiB, %d at a time',
  (regionMib, buffers, chunkMib, idleRegions) => {
    const plan = planTransfers(regionMib * MIB, buffers);
    expect(plan).toMatchObject({ chunkBytes: chunkMib * MIB, idleRegions });
  },
);
