// Tests the reserve of dm-io (rules 21 and 24 of core/dm-io/README.md). The dm-io services are the
// synchronous and asynchronous calls that read one region (a range of sectors on one device) or
// write several. The reserve limits how many of their requests are in flight, and further requests
// wait in a queue. Users enlarge the reserve with `get(pages)` and shrink it with `put(pages)`, at
// four requests per page. After the last `put`, the services are torn down as soon as no request
// remains. Even the smallest reserve must guarantee progress, and a callback that throws must not
// stall other requests.
//
// `DmIoFixture` provides fake disks and services that start with a reserve of one page. Bios
// complete when the scheduler is drained. A callback receives one error bit per region, and a
// synchronous call returns 0 in `ret` on success.
import { READ, WRITE, DmIoServices, MAX_PAGES } from '../../../core/dm-io/services.ts';
import {
  dmIoAsync,
  dmIoAsyncBvec,
  dmIoAsyncVm,
  dmIoGet,
  dmIoPut,
  dmIoReserve,
  dmIoSync,
  dmIoSyncBvec,
  dmIoSyncVm,
} from '../../../core/index.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { Prng } from '../../support/util/prng.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { DmIoRequest } from '../../../core/dm-io/request.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { FakeDisk, DiskScheduler } from '../../support/dm-io/fake-disk.ts';
import {
  DmIoFixture,
  makePageList,
  makePattern,
  wholeDeviceRegion,
} from '../../support/dm-io/fixture.ts';

const REQUEST_COUNT = 10_000;

describe('rule 21: the reserve', () => {
  it.each([null, 5])(
    'completes 10,000 concurrent requests at its smallest size (completion order seed: %p)',
    (seed) => {
      const fixture = new DiskScheduler(seed === null ? null : new Prng(seed));
      const services = new DmIoServices();
      services.get(1, fixture.loop);
      const disks = [new FakeDisk(fixture, 8), new FakeDisk(fixture, 8).fail(REQ_OP.WRITE, 3, 4)];
      const calls = new Uint8Array(REQUEST_COUNT);
      let maxInFlight = 0;
      let failed = 0;
      for (let i = 0; i < REQUEST_COUNT; i += 1) {
        services.asyncVm(
          disks.map(wholeDeviceRegion),
          WRITE,
          makePattern(8),
          (bits, context: number) => {
            calls[context] = (calls[context] ?? 0) + 1;
            if (bits.toBigInt() === 0b10n) failed += 1;
          },
          i,
        );
        maxInFlight = Math.max(maxInFlight, services.inFlightCount);
      }
      expect(maxInFlight).toBe(4);
      expect(services.waitingCount).toEqual(REQUEST_COUNT - 4);
      fixture.drain();
      expect(calls.every((count) => count === 1)).toBe(true);
      expect(failed).toEqual(REQUEST_COUNT);
      expect(services.inFlightCount).toBe(0);
      expect(services.waitingCount).toBe(0);
    },
  );

  it('starts waiting requests in FIFO order', () => {
    const fixture = new DmIoFixture();
    const order: number[] = [];
    for (let i = 0; i < 20; i += 1) {
      const region = { device: fixture.createDisk(), sector: 0, count: 1 };
      fixture.services.asyncVm(
        [region],
        WRITE,
        makePattern(1),
        (_bits, n: number) => order.push(n),
        i,
      );
    }
    fixture.scheduler.drain();
    expect(order).toEqual(Array.from({ length: 20 }, (_, i) => i));
  });

  it('allows four requests per page, summed over all users', () => {
    const fixture = new DmIoFixture();
    expect(fixture.services.reserve).toBe(4);
    fixture.services.get(3);
    expect(fixture.services.reserve).toBe(16);
    for (let i = 0; i < 20; i += 1) {
      fixture.services.asyncVm(
        [wholeDeviceRegion(fixture.createDisk())],
        WRITE,
        makePattern(16),
        () => undefined,
        null,
      );
    }
    expect(fixture.services.inFlightCount).toBe(16);
    expect(fixture.services.waitingCount).toBe(4);
    fixture.services.get(1);
    expect(fixture.services.inFlightCount).toBe(20);
    expect(fixture.services.waitingCount).toBe(0);
    fixture.scheduler.drain();
  });

  it('is unchanged by a rejected get or put', () => {
    const fixture = new DmIoFixture();
    fixture.services.get(2);
    expect(() => fixture.services.put(4)).toThrow(/^pages: /);
    expect(() => fixture.services.put(1.5)).toThrow(/^pages: /);
    expect(() => fixture.services.put(0)).toThrow(/^pages: /);
    expect(() => fixture.services.get(MAX_PAGES - 2)).toThrow(/^pages: /);
    expect(fixture.services.reserve).toBe(12);
    fixture.services.put(1);
    fixture.services.put(2);
    expect(fixture.services.reserve).toBe(0);
    expect(fixture.services.isTornDown).toBe(true);
    expect(() => fixture.services.put(1)).toThrow(/^pages: /);
  });
});

describe('rule 21: get and put', () => {
  it('keep the services working for the remaining user after a put', () => {
    const fixture = new DmIoFixture();
    fixture.services.get(1);
    fixture.services.put(1);
    expect(fixture.services.isTornDown).toBe(false);
    expect(
      fixture.services.syncVm([wholeDeviceRegion(fixture.createDisk())], WRITE, makePattern(16))
        .ret,
    ).toBe(0);
  });

  it('reject new calls after the last put, and tear down once the accepted requests complete', () => {
    const fixture = new DmIoFixture();
    const disk = fixture.createDisk();
    let completed = 0;
    for (let i = 0; i < 10; i += 1) {
      fixture.services.asyncVm(
        [wholeDeviceRegion(disk)],
        WRITE,
        makePattern(16),
        () => (completed += 1),
        null,
      );
    }
    fixture.services.put(1);
    expect(completed).toBe(0);
    expect(fixture.services.isTornDown).toBe(false);
    expect(() =>
      fixture.services.syncVm([wholeDeviceRegion(disk)], WRITE, makePattern(16)),
    ).toThrow(/^reserve: /);
    fixture.scheduler.drain();
    expect(completed).toBe(10);
    expect(fixture.services.isTornDown).toBe(true);
  });

  it('allow the last put inside a callback, and a later get on another loop', () => {
    const fixture = new DmIoFixture();
    let tornDownInCallback: boolean | undefined;
    const callback = (): void => {
      fixture.services.put(1);
      tornDownInCallback = fixture.services.isTornDown;
    };
    fixture.services.asyncVm(
      [wholeDeviceRegion(fixture.createDisk())],
      WRITE,
      makePattern(16),
      callback,
      null,
    );
    fixture.scheduler.drain();
    expect(tornDownInCallback).toBe(true);
    expect(fixture.services.isTornDown).toBe(true);
    const other = new DiskScheduler();
    fixture.services.get(1, other.loop);
    expect(
      fixture.services.syncVm([wholeDeviceRegion(new FakeDisk(other, 4))], WRITE, makePattern(4))
        .ret,
    ).toBe(0);
    fixture.services.put(1);
    expect(fixture.services.isTornDown).toBe(true);
  });

  it('keep the services alive if a get follows the last put while requests are in flight', () => {
    const fixture = new DmIoFixture();
    let completed = 0;
    fixture.services.asyncVm(
      [wholeDeviceRegion(fixture.createDisk())],
      WRITE,
      makePattern(16),
      () => (completed += 1),
      null,
    );
    fixture.services.put(1);
    fixture.services.get(1);
    fixture.scheduler.drain();
    expect(completed).toBe(1);
    expect(fixture.services.isTornDown).toBe(false);
    expect(
      fixture.services.syncVm([wholeDeviceRegion(fixture.createDisk())], WRITE, makePattern(16))
        .ret,
    ).toBe(0);
  });

  it('delay the teardown until a READ that fails for having two regions has completed', () => {
    const fixture = new DmIoFixture();
    fixture.services.asyncVm(
      [wholeDeviceRegion(fixture.createDisk()), wholeDeviceRegion(fixture.createDisk())],
      READ,
      makePattern(16),
      () => undefined,
      null,
    );
    fixture.services.put(1);
    expect(fixture.services.isTornDown).toBe(false);
    fixture.scheduler.drain();
    expect(fixture.services.isTornDown).toBe(true);
  });

  it('reject a user on another loop while the first user holds pages', () => {
    const fixture = new DmIoFixture();
    expect(() => fixture.services.get(1, new DiskScheduler().loop)).toThrow(/^loop: /);
    expect(fixture.services.reserve).toBe(4);
  });
});

describe('rule 24: an exception in a callback', () => {
  /**
   * Runs the scheduler until it is idle, and returns the messages of all exceptions that it threw.
   */
  function drainCollectingErrors(fixture: DiskScheduler): string[] {
    const thrown: string[] = [];
    for (;;) {
      try {
        fixture.drain();
        return thrown;
      } catch (error) {
        thrown.push((error as Error).message);
      }
    }
  }

  it('propagates from the loop, and all other requests still complete', () => {
    const fixture = new DmIoFixture();
    const disk = fixture.createDisk(8);
    let completed = 0;
    const callback = (_bits: unknown, n: number): void => {
      completed += 1;
      if (n % 3 === 0) throw new Error(`callback ${n}`);
    };
    for (let i = 0; i < 30; i += 1) {
      fixture.services.asyncVm([wholeDeviceRegion(disk)], WRITE, makePattern(8), callback, i);
    }
    const thrown = drainCollectingErrors(fixture.scheduler);
    expect(thrown).toEqual(Array.from({ length: 10 }, (_, i) => `callback ${i * 3}`));
    expect(completed).toBe(30);
    expect(fixture.services.inFlightCount).toBe(0);
    expect(fixture.services.waitingCount).toBe(0);
    fixture.services.put(1);
    expect(fixture.services.isTornDown).toBe(true);
  });

  it('does not strand the requests that are waiting for the only bio of a client', () => {
    const fixture = new DmIoFixture();
    const client = new DmIoClient(fixture.scheduler.loop, 1, 1);
    let completed = 0;
    const requests = Array.from({ length: 5 }, () => new DmIoRequest());
    for (const request of requests) {
      request.op = REQ_OP.WRITE;
      request.memory.setBytes(makePattern(8), 0);
      request.owner = {
        dmIoDone(): void {
          completed += 1;
          throw new Error('owner');
        },
      };
      request.addRegion(fixture.createDisk(8), 0, 8);
      client.submit(request);
    }
    expect(drainCollectingErrors(fixture.scheduler)).toHaveLength(5);
    expect(completed).toBe(5);
    expect(client.biosInFlight).toBe(0);
    expect(client.requestsWaiting).toBe(0);
  });

  it('is thrown by the next run of the loop instead of reaching an unrelated synchronous caller', () => {
    const fixture = new DmIoFixture();
    const disk = fixture.createDisk(8);
    const callback = (): never => {
      throw new Error('unrelated callback');
    };
    for (let i = 0; i < 3; i += 1) {
      fixture.services.asyncVm([wholeDeviceRegion(disk)], WRITE, makePattern(8), callback, null);
    }
    expect(fixture.services.syncVm([wholeDeviceRegion(disk)], WRITE, makePattern(8)).ret).toBe(0);
    expect(drainCollectingErrors(fixture.scheduler)).toEqual([
      'unrelated callback',
      'unrelated callback',
      'unrelated callback',
    ]);
  });
});

describe("the module-level functions with the kernel's names", () => {
  it('share one reserve among all six services, and tear it down after the last put', () => {
    const fixture = new DmIoFixture();
    const regions = [wholeDeviceRegion(fixture.createDisk(8))];
    const list = makePageList([makePattern(8)]);
    const vecs = [new BioVec(makePattern(8), 0, 4096)];
    const bits: bigint[] = [];
    const fn = (errorBits: { toBigInt(): bigint }): void => void bits.push(errorBits.toBigInt());
    dmIoGet(1);
    expect(dmIoSync(regions, WRITE, list, 0).ret).toBe(0);
    expect(dmIoSyncBvec(regions, READ, vecs).ret).toBe(0);
    expect(dmIoSyncVm(regions, READ, makePattern(8)).ret).toBe(0);
    expect(dmIoAsync(regions, WRITE, list, 0, fn, null)).toBe(0);
    expect(dmIoAsyncBvec(regions, WRITE, vecs, fn, null)).toBe(0);
    expect(dmIoAsyncVm(regions, WRITE, makePattern(8), fn, null)).toBe(0);
    expect(dmIoReserve()).toEqual({ reserve: 4, inFlight: 3, waiting: 0 });
    dmIoPut(1);
    fixture.scheduler.drain();
    expect(bits).toEqual([0n, 0n, 0n]);
    expect(dmIoReserve()).toEqual({ reserve: 0, inFlight: 0, waiting: 0 });
  });
});
