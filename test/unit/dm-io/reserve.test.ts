// R21 and R24: the reserve guarantees progress, get and put balance, and a completion routine that
// throws corrupts no count.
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
import { Prng } from '../../../core/base/prng.ts';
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

describe('R21: the reserve', () => {
  it.each([null, 5])('with the smallest, ten thousand at once all finish (order %p)', (seed) => {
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
      maxInFlight = Math.max(maxInFlight, services.underWay);
    }
    expect([maxInFlight, services.waitingCount]).toEqual([4, REQUEST_COUNT - 4]);
    fixture.drain();
    expect(calls.every((count) => count === 1)).toBe(true);
    expect([failed, services.underWay, services.waitingCount]).toEqual([REQUEST_COUNT, 0, 0]);
  });

  it('requests beyond it go first come, first served', () => {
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

  it('each page is worth four requests, of all users together', () => {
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
    expect([fixture.services.underWay, fixture.services.waitingCount]).toEqual([16, 4]);
    fixture.services.get(1);
    expect([fixture.services.underWay, fixture.services.waitingCount]).toEqual([20, 0]);
    fixture.scheduler.drain();
  });

  it('get and put balance or are refused, and a refusal changes nothing', () => {
    const fixture = new DmIoFixture();
    fixture.services.get(2);
    expect(() => fixture.services.put(4)).toThrow(/^pages: /);
    expect(() => fixture.services.put(1.5)).toThrow(/^pages: /);
    expect(() => fixture.services.put(0)).toThrow(/^pages: /);
    expect(() => fixture.services.get(MAX_PAGES - 2)).toThrow(/^pages: /);
    expect(fixture.services.reserve).toBe(12);
    fixture.services.put(1);
    fixture.services.put(2);
    expect([fixture.services.reserve, fixture.services.isTornDown]).toEqual([0, true]);
    expect(() => fixture.services.put(1)).toThrow(/^pages: /);
  });
});

describe('R21: put', () => {
  it('of one of two users leaves the other one at work', () => {
    const fixture = new DmIoFixture();
    fixture.services.get(1);
    fixture.services.put(1);
    expect(fixture.services.isTornDown).toBe(false);
    expect(
      fixture.services.syncVm([wholeDeviceRegion(fixture.createDisk())], WRITE, makePattern(16))
        .ret,
    ).toBe(0);
  });

  it('of the last waits for nothing, refuses new calls, lets accepted ones end, then tears down', () => {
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
    expect([completed, fixture.services.isTornDown]).toEqual([0, false]);
    expect(() =>
      fixture.services.syncVm([wholeDeviceRegion(disk)], WRITE, makePattern(16)),
    ).toThrow(/^reserve: /);
    fixture.scheduler.drain();
    expect([completed, fixture.services.isTornDown]).toEqual([10, true]);
  });

  it('from the last routine tears down behind it; get starts afresh, on another loop too', () => {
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
    expect([tornDownInCallback, fixture.services.isTornDown]).toEqual([true, true]);
    const other = new DiskScheduler();
    fixture.services.get(1, other.loop);
    expect(
      fixture.services.syncVm([wholeDeviceRegion(new FakeDisk(other, 4))], WRITE, makePattern(4))
        .ret,
    ).toBe(0);
    fixture.services.put(1);
    expect(fixture.services.isTornDown).toBe(true);
  });

  it('then get, while the last requests still drain, keeps the services alive', () => {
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
    expect([completed, fixture.services.isTornDown]).toEqual([1, false]);
    expect(
      fixture.services.syncVm([wholeDeviceRegion(fixture.createDisk())], WRITE, makePattern(16))
        .ret,
    ).toBe(0);
  });

  it('tears down after a read that rule 1 refused', () => {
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

  it('a user on another loop is refused while the first is there', () => {
    const fixture = new DmIoFixture();
    expect(() => fixture.services.get(1, new DiskScheduler().loop)).toThrow(/^loop: /);
    expect(fixture.services.reserve).toBe(4);
  });
});

describe('R24: a routine that throws', () => {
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

  it('is thrown by the loop, and every other request ends all the same', () => {
    const fixture = new DmIoFixture();
    const disk = fixture.createDisk(8);
    let completed = 0;
    const callback = (_bits: unknown, n: number): void => {
      completed += 1;
      if (n % 3 === 0) throw new Error(`routine ${n}`);
    };
    for (let i = 0; i < 30; i += 1) {
      fixture.services.asyncVm([wholeDeviceRegion(disk)], WRITE, makePattern(8), callback, i);
    }
    const thrown = drainCollectingErrors(fixture.scheduler);
    expect(thrown).toEqual(Array.from({ length: 10 }, (_, i) => `routine ${i * 3}`));
    expect([completed, fixture.services.underWay, fixture.services.waitingCount]).toEqual([
      30, 0, 0,
    ]);
    fixture.services.put(1);
    expect(fixture.services.isTornDown).toBe(true);
  });

  it('in the owner of a client with one bio, does not strand those that wait for it', () => {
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
    expect([completed, client.biosInFlight, client.requestsWaiting]).toEqual([5, 0, 0]);
  });

  it("does not reach a synchronous caller that runs the loop; the loop's next run throws it", () => {
    const fixture = new DmIoFixture();
    const disk = fixture.createDisk(8);
    const callback = (): never => {
      throw new Error("another's");
    };
    for (let i = 0; i < 3; i += 1) {
      fixture.services.asyncVm([wholeDeviceRegion(disk)], WRITE, makePattern(8), callback, null);
    }
    expect(fixture.services.syncVm([wholeDeviceRegion(disk)], WRITE, makePattern(8)).ret).toBe(0);
    expect(drainCollectingErrors(fixture.scheduler)).toEqual([
      "another's",
      "another's",
      "another's",
    ]);
  });
});

describe('the shared reserve, by the kernel names', () => {
  it('serves all six and tears down', () => {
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
    expect(dmIoReserve()).toEqual({ reserve: 4, underWay: 3, waiting: 0 });
    dmIoPut(1);
    fixture.scheduler.drain();
    expect(bits).toEqual([0n, 0n, 0n]);
    expect(dmIoReserve()).toEqual({ reserve: 0, underWay: 0, waiting: 0 });
  });
});
