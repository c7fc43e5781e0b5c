// What the model of property.test.ts cannot say of the rules of core/dm-io/README.md, by number.
// The model holds all that is seen in bits, errnos, bytes and bios: 1 to 7, 9 to 11, 14, 16, 18, 19, 22, 27 and 28.
// 15 and 23 are in arguments.test.ts, 21 and 24 in reserve.test.ts.
import { ERRNO } from '../../../core/base/errno.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { dmIo } from '../../../core/dm-io/io.ts';
import { IoRegion } from '../../../core/dm-io/region.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { WRITE } from '../../../core/dm-io/services.ts';
import { Disk } from '../../support/dm-io/fake-disk.ts';
import { Fixture, pages, pattern, SECTOR, whole } from '../../support/dm-io/fixture.ts';

let f: Fixture;

beforeEach(() => {
  f = new Fixture();
});

it('R2: the list of regions is not kept', () => {
  const [a, b] = f.disks(2) as [Disk, Disk];
  const regions = [new IoRegion(a, 0, 1), new IoRegion(b, 0, 1)];
  f.services.asyncVm(regions, WRITE, pattern(1), () => undefined, null);
  regions.forEach((region) => (region.sector = 9));
  regions.length = 0;
  f.world.settle();
  expect([a.bytes[0], b.bytes[0], a.bytes[9 * SECTOR]]).toEqual([1, 1, 0]);
});

it('R8: a routine submits again with the smallest reserve taken, for its own place is free', () => {
  const disk = f.disk();
  const seen: number[] = [];
  const routine = (): void => {
    seen.push(f.services.underWay);
    if (seen.length < 20) f.services.asyncVm([whole(disk)], WRITE, pattern(16), routine, null);
  };
  for (let i = 0; i < 4; i += 1)
    f.services.asyncVm([whole(disk)], WRITE, pattern(16), routine, null);
  expect(f.services.underWay).toBe(f.services.reserve);
  f.world.settle();
  expect(seen.length).toBeGreaterThanOrEqual(20);
  expect(Math.max(...seen)).toBeLessThan(f.services.reserve);
});

it('R12: SYNC is on the bios, and the request is left without it', () => {
  const made = f.request(REQ_OP.WRITE, REQ_FLAG.FUA, pattern(16));
  dmIo(made, f.disks(1).map(whole));
  expect(made.flags).toBe(REQ_FLAG.FUA);
});

it('R13: the bios of all regions and requests are sent before any has ended', () => {
  const all = f.disks(3);
  for (let i = 0; i < 2; i += 1) {
    f.services.asyncVm(all.map(whole), WRITE, pattern(16), () => undefined, null);
  }
  expect(f.world.underWay).toBe(6);
  f.world.settle();
});

describe('R17: one bio is enough', () => {
  it('for many requests of many regions in many bios, in order of arrival', () => {
    const client = new DmIoClient(f.world.loop, 1, 1);
    const all = Array.from({ length: 8 }, () => new Disk(f.world, 8, { maxSectors: 1 }));
    const ended: number[] = [];
    for (let i = 0; i < 5; i += 1) {
      const made = f.request(REQ_OP.WRITE, i === 2 ? REQ_FLAG.PREFLUSH : 0, pattern(8, 10 * i));
      made.client = client;
      made.owner = { dmIoDone: () => ended.push(i) };
      dmIo(made, all.map(whole));
    }
    expect([client.biosInFlight, client.requestsWaiting]).toEqual([1, 5]);
    f.world.settle();
    // The one that flushes first gets in line for its data when the flushes have ended.
    expect(ended).toEqual([0, 1, 3, 4, 2]);
  });
});

describe('R20: bios keep to the limits of their device', () => {
  const vecsOf = (lengths: number[]): BioVec[] => {
    let first = 1;
    return lengths.map((sectors) => {
      const vec = new BioVec(pattern(sectors, first), 0, sectors * SECTOR);
      first += sectors;
      return vec;
    });
  };

  it('a cut by pieces lies between logical blocks, the odd sectors go to the next bio', () => {
    const limits = { logicalBlockSize: 4096, maxSegments: 8 };
    const disk = new Disk(f.world, 24, limits);
    f.services.syncBvec([whole(disk)], WRITE, vecsOf([3, 1, 1, 1, 1, 1, 2, 1, 3, 10]));
    expect(f.sent()).toEqual(['disk 1 0+8', 'disk 1 8+16']);
    expect(disk.bytes).toEqual(pattern(24));
  });

  it('what cannot be cut so, past the checks, is refused by the device and not thrown', () => {
    const disk = new Disk(f.world, 24, { logicalBlockSize: 4096, maxSegments: 4 });
    disk.submit = (bio): void => f.world.take(bio, disk);
    const made = f.request(REQ_OP.WRITE, 0);
    made.memory.setVecs(vecsOf([3, 8]), 2);
    made.addRegion(disk, 0, 11);
    made.owner = { dmIoDone: () => undefined };
    made.client?.submit(made);
    f.world.settle();
    expect(made.regions[0]?.error).toBe(ERRNO.EINVAL);
    // A block in more pieces than a bio may have.
    const region = { device: disk, sector: 0, count: 8 };
    const { errnos } = f.services.syncBvec([region], WRITE, vecsOf([1, 1, 1, 1, 1, 1, 1, 1]));
    expect(errnos).toEqual([ERRNO.EINVAL]);
  });

  it('offsets far behind 2^32 sectors are exact', () => {
    const far = 2 ** 44 - 1 - 8;
    const disk = new Disk(f.world, 0, { maxSectors: 4 });
    disk.sectors = 2 ** 44 - 1;
    disk.perform = (bio): void => {
      bio.error = 0;
    };
    f.services.syncVm([{ device: disk, sector: far, count: 8 }], WRITE, pattern(8));
    expect(f.sent()).toEqual([`disk 1 ${far}+4`, `disk 1 ${far + 4}+4`]);
  });
});

describe('R25: the errno of a region', () => {
  it('is the first that befell it, and lack of room only where that was all', () => {
    const cut = [1, 2, 3].map(() => new Disk(f.world, 4, { maxSectors: 1 })) as [Disk, Disk, Disk];
    cut[0].fail(REQ_OP.WRITE, 1, 2, ERRNO.EIO).fail(REQ_OP.WRITE, 3, 4, ERRNO.ETIMEDOUT);
    cut[1].fail(REQ_OP.WRITE, 1, 2, ERRNO.ENOSPC).fail(REQ_OP.WRITE, 3, 4, ERRNO.EIO);
    cut[2].fail(REQ_OP.WRITE, 1, 2, ERRNO.ENOSPC);
    const { errnos } = f.services.syncVm(cut.map(whole), WRITE, pattern(4));
    expect(errnos).toEqual([ERRNO.EIO, ERRNO.EIO, ERRNO.ENOSPC]);
  });

  it('is given to a completion routine too', () => {
    const [a, b] = f.disks(2) as [Disk, Disk];
    b.fail(REQ_OP.WRITE, 0, 1, ERRNO.ENOSPC);
    const errnos: unknown[] = [];
    const routine = (_bits: unknown, _context: unknown, ended: DmIoRequest): void => {
      errnos.push(ended.regions[0]?.error, ended.regions[1]?.error);
    };
    f.services.asyncVm([whole(a), whole(b)], WRITE, pattern(16), routine, null);
    f.world.settle();
    expect(errnos).toEqual([0, ERRNO.ENOSPC]);
  });
});

describe('R26: a synchronous call that would wait for ever', () => {
  it('in a completion, is refused before any I/O', () => {
    const regions = [whole(f.disk())];
    const made = f.request(REQ_OP.WRITE, 0, pattern(16));
    const calls = [
      () => f.services.sync(regions, WRITE, pages([pattern(16)]), 0),
      () => f.services.syncBvec(regions, WRITE, [new BioVec(pattern(16), 0, 8192)]),
      () => f.services.syncVm(regions, WRITE, pattern(16)),
      () => dmIo(made, regions),
    ];
    const errors: unknown[] = [];
    const tryAll = (): void => {
      for (const call of calls) {
        try {
          call();
        } catch (caught) {
          errors.push(caught);
        }
      }
    };
    f.services.asyncVm([], WRITE, pattern(1), tryAll, null);
    f.world.settle();
    const refused = { name: 'DmIoWaitError', errno: ERRNO.EDEADLK, inFlight: false };
    expect(errors).toMatchObject([refused, refused, refused, refused]);
    expect([f.world.log.length, made.inFlight, f.services.underWay]).toEqual([0, false, 0]);
  });

  it('on a loop that cannot end anything while blocked, says that the request is still under way', () => {
    const disk = f.disk();
    const held: (() => void)[] = [];
    disk.submit = (bio): void => void held.push(() => f.world.loop.defer(bio));
    let error = { inFlight: false };
    try {
      f.services.syncVm([whole(disk)], WRITE, pattern(16));
    } catch (caught) {
      error = caught as typeof error;
    }
    expect(error).toMatchObject({ name: 'DmIoWaitError', inFlight: true });
    held.forEach((end) => end());
    f.world.loop.run();
    expect([error.inFlight, f.services.underWay]).toEqual([false, 0]);
  });
});
