// Tests dm-io, a re-implementation of the kernel's service that reads one region or writes the same
// data to several. A region is a range of sectors on one device. This file covers those numbered
// rules of core/dm-io/README.md that the randomized model in property.test.ts cannot check. The
// model covers everything that is visible in error bits, errnos, data and bios: rules 1 to 7, 9 to
// 11, 14, 16, 18, 19, 22, 27 and 28. Rules 15 and 23 are tested in arguments.test.ts, and rules 21
// and 24 in reserve.test.ts.
//
// `DmIoFixture` provides fake disks whose bios complete when the scheduler is drained, and
// `scheduler.log` lists all submitted bios. `submittedBios` formats each bio as "DISK OP
// SECTOR+COUNT", where operation 1 is WRITE. The fixture's `services` are the synchronous and
// asynchronous calls for a page list, a bio vector table (Bvec) and a plain buffer (Vm). Their
// reserve, the maximum number of requests in flight, is four. `makePattern(n, first)` returns n
// sectors, of which sector i is filled with the byte `first + i` (by default, `first` is 1).
import { ERRNO } from '../../../core/base/errno.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { dmIo } from '../../../core/dm-io/io.ts';
import { IoRegion } from '../../../core/dm-io/region.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { WRITE } from '../../../core/dm-io/services.ts';
import { FakeDisk } from '../../support/dm-io/fake-disk.ts';
import {
  DmIoFixture,
  makePageList,
  makePattern,
  SECTOR,
  wholeDeviceRegion,
} from '../../support/dm-io/fixture.ts';

let fixture: DmIoFixture;

beforeEach(() => {
  fixture = new DmIoFixture();
});

it('rule 2: the caller may modify the region list after submitting', () => {
  const [a, b] = fixture.createDisks(2) as [FakeDisk, FakeDisk];
  const regions = [new IoRegion(a, 0, 1), new IoRegion(b, 0, 1)];
  fixture.services.asyncVm(regions, WRITE, makePattern(1), () => undefined, null);
  regions.forEach((region) => (region.sector = 9));
  regions.length = 0;
  fixture.scheduler.drain();
  expect(a.bytes[0]).toBe(1);
  expect(b.bytes[0]).toBe(1);
  expect(a.bytes[9 * SECTOR]).toBe(0);
});

it('rule 8: a callback can resubmit with a full reserve, because its own request has been released', () => {
  const disk = fixture.createDisk();
  const inFlightCounts: number[] = [];
  const callback = (): void => {
    inFlightCounts.push(fixture.services.inFlightCount);
    if (inFlightCounts.length < 20)
      fixture.services.asyncVm([wholeDeviceRegion(disk)], WRITE, makePattern(16), callback, null);
  };
  for (let i = 0; i < 4; i += 1)
    fixture.services.asyncVm([wholeDeviceRegion(disk)], WRITE, makePattern(16), callback, null);
  expect(fixture.services.inFlightCount).toBe(fixture.services.reserve);
  fixture.scheduler.drain();
  expect(inFlightCounts.length).toBeGreaterThanOrEqual(20);
  expect(Math.max(...inFlightCounts)).toBeLessThan(fixture.services.reserve);
});

it('rule 12: a synchronous call sets the SYNC flag on its bios, but not on the request', () => {
  const request = fixture.createRequest(REQ_OP.WRITE, REQ_FLAG.FUA, makePattern(16));
  dmIo(request, fixture.createDisks(2).map(wholeDeviceRegion));
  const bioFlags = REQ_FLAG.FUA | REQ_FLAG.SYNC;
  expect(fixture.scheduler.log.map(({ flags }) => flags)).toEqual([bioFlags, bioFlags]);
  expect(request.flags).toBe(REQ_FLAG.FUA);
});

it('rule 13: the bios of all regions and requests are submitted before any completes', () => {
  const disks = fixture.createDisks(3);
  for (let i = 0; i < 2; i += 1) {
    fixture.services.asyncVm(
      disks.map(wholeDeviceRegion),
      WRITE,
      makePattern(16),
      () => undefined,
      null,
    );
  }
  expect(fixture.scheduler.inFlight).toBe(6);
  fixture.scheduler.drain();
});

describe('rule 17: a pool of one bio', () => {
  it('completes five requests of 64 bios each in arrival order, except for one with PREFLUSH', () => {
    const client = new DmIoClient(fixture.scheduler.loop, 1, 1);
    const disks = Array.from(
      { length: 8 },
      () => new FakeDisk(fixture.scheduler, 8, { maxSectors: 1 }),
    );
    const completed: number[] = [];
    for (let i = 0; i < 5; i += 1) {
      const request = fixture.createRequest(
        REQ_OP.WRITE,
        i === 2 ? REQ_FLAG.PREFLUSH : 0,
        makePattern(8, 10 * i),
      );
      request.client = client;
      request.owner = { dmIoDone: () => completed.push(i) };
      dmIo(request, disks.map(wholeDeviceRegion));
    }
    expect(client.biosInFlight).toBe(1);
    expect(client.requestsWaiting).toBe(5);
    fixture.scheduler.drain();
    // Request 2 has PREFLUSH, so it queues again for its data after its flushes have completed.
    expect(completed).toEqual([0, 1, 3, 4, 2]);
  });
});

describe('rule 20: bios respect the queue limits of their device', () => {
  /**
   * Returns one bio vector for each entry of `lengths`, which is its size in sectors. Together, the
   * vectors hold one continuous test pattern.
   */
  const makeVecs = (lengths: number[]): BioVec[] => {
    let first = 1;
    return lengths.map((sectors) => {
      const vec = new BioVec(makePattern(sectors, first), 0, sectors * SECTOR);
      first += sectors;
      return vec;
    });
  };

  it('splits at a logical block boundary when the segment limit is reached', () => {
    const limits = { logicalBlockSize: 4096, maxSegments: 8 };
    const disk = new FakeDisk(fixture.scheduler, 24, limits);
    fixture.services.syncBvec(
      [wholeDeviceRegion(disk)],
      WRITE,
      makeVecs([3, 1, 1, 1, 1, 1, 2, 1, 3, 10]),
    );
    expect(fixture.submittedBios()).toEqual(['disk 1 0+8', 'disk 1 8+16']);
    expect(disk.bytes).toEqual(makePattern(24));
  });

  it('reports EINVAL instead of throwing if no valid split exists', () => {
    const disk = new FakeDisk(fixture.scheduler, 24, { logicalBlockSize: 4096, maxSegments: 4 });
    disk.submit = (bio): void => fixture.scheduler.enqueue(bio, disk);
    const request = fixture.createRequest(REQ_OP.WRITE, 0);
    request.memory.setVecs(makeVecs([3, 8]), 2);
    request.addRegion(disk, 0, 11);
    request.owner = { dmIoDone: () => undefined };
    request.client?.submit(request);
    fixture.scheduler.drain();
    expect(request.regions[0]?.error).toBe(ERRNO.EINVAL);
    // One logical block consists of eight segments, but a bio may have only four.
    const region = { device: disk, sector: 0, count: 8 };
    const { errnos } = fixture.services.syncBvec(
      [region],
      WRITE,
      makeVecs([1, 1, 1, 1, 1, 1, 1, 1]),
    );
    expect(errnos).toEqual([ERRNO.EINVAL]);
  });

  it('computes exact offsets far beyond 2^32 sectors', () => {
    const highSector = 2 ** 44 - 1 - 8;
    const disk = new FakeDisk(fixture.scheduler, 0, { maxSectors: 4 });
    disk.sectors = 2 ** 44 - 1;
    disk.execute = (bio): void => {
      bio.error = 0;
    };
    fixture.services.syncVm(
      [{ device: disk, sector: highSector, count: 8 }],
      WRITE,
      makePattern(8),
    );
    expect(fixture.submittedBios()).toEqual([
      `disk 1 ${highSector}+4`,
      `disk 1 ${highSector + 4}+4`,
    ]);
  });
});

describe('rule 25: the errno of a region', () => {
  it('is its first error, except that any other error takes precedence over ENOSPC', () => {
    const disks = [1, 2, 3].map(() => new FakeDisk(fixture.scheduler, 4, { maxSectors: 1 })) as [
      FakeDisk,
      FakeDisk,
      FakeDisk,
    ];
    disks[0].fail(REQ_OP.WRITE, 1, 2, ERRNO.EIO).fail(REQ_OP.WRITE, 3, 4, ERRNO.ETIMEDOUT);
    disks[1].fail(REQ_OP.WRITE, 1, 2, ERRNO.ENOSPC).fail(REQ_OP.WRITE, 3, 4, ERRNO.EIO);
    disks[2].fail(REQ_OP.WRITE, 1, 2, ERRNO.ENOSPC);
    const { errnos } = fixture.services.syncVm(disks.map(wholeDeviceRegion), WRITE, makePattern(4));
    expect(errnos).toEqual([ERRNO.EIO, ERRNO.EIO, ERRNO.ENOSPC]);
  });

  it('is available to the completion callback', () => {
    const [a, b] = fixture.createDisks(2) as [FakeDisk, FakeDisk];
    b.fail(REQ_OP.WRITE, 0, 1, ERRNO.ENOSPC);
    const errnos: unknown[] = [];
    const callback = (_bits: unknown, _context: unknown, completed: DmIoRequest): void => {
      errnos.push(completed.regions[0]?.error, completed.regions[1]?.error);
    };
    fixture.services.asyncVm(
      [wholeDeviceRegion(a), wholeDeviceRegion(b)],
      WRITE,
      makePattern(16),
      callback,
      null,
    );
    fixture.scheduler.drain();
    expect(errnos).toEqual([0, ERRNO.ENOSPC]);
  });
});

describe('rule 26: a synchronous call that would deadlock', () => {
  it('is rejected before any I/O if it is made inside a completion callback', () => {
    const regions = [wholeDeviceRegion(fixture.createDisk())];
    const request = fixture.createRequest(REQ_OP.WRITE, 0, makePattern(16));
    const calls = [
      () => fixture.services.sync(regions, WRITE, makePageList([makePattern(16)]), 0),
      () => fixture.services.syncBvec(regions, WRITE, [new BioVec(makePattern(16), 0, 8192)]),
      () => fixture.services.syncVm(regions, WRITE, makePattern(16)),
      () => dmIo(request, regions),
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
    fixture.services.asyncVm([], WRITE, makePattern(1), tryAll, null);
    fixture.scheduler.drain();
    const expectedError = { name: 'DmIoWaitError', errno: ERRNO.EDEADLK, inFlight: false };
    expect(errors).toMatchObject([expectedError, expectedError, expectedError, expectedError]);
    expect(fixture.scheduler.log).toHaveLength(0);
    expect(request.inFlight).toBe(false);
    expect(fixture.services.inFlightCount).toBe(0);
  });

  it('reports that the request is still in flight if the blocked loop cannot complete it', () => {
    const disk = fixture.createDisk();
    const held: (() => void)[] = [];
    disk.submit = (bio): void => void held.push(() => fixture.scheduler.loop.defer(bio));
    let error = { inFlight: false };
    try {
      fixture.services.syncVm([wholeDeviceRegion(disk)], WRITE, makePattern(16));
    } catch (caught) {
      error = caught as typeof error;
    }
    expect(error).toMatchObject({ name: 'DmIoWaitError', inFlight: true });
    held.forEach((end) => end());
    fixture.scheduler.loop.run();
    expect(error.inFlight).toBe(false);
    expect(fixture.services.inFlightCount).toBe(0);
  });
});
