// Tests rule 23 of core/dm-io/README.md: an invalid argument throws `DmIoArgumentError`, which
// names the argument, before any I/O starts.
//
// The six services are the synchronous and asynchronous calls for a page list, a bio vector table
// (Bvec) and a plain buffer (Vm). They need a reserve of requests, which `dmIoGet` creates. `dmIo`
// is the newer call that takes a request object. A region is a range of sectors on one device. All
// devices are fake disks.
//
// The reserve is the maximum number of requests in flight. `memorySector` is the offset of a
// region's data in the buffer, in sectors. A synchronous call returns 0 or -EIO (-5) in `ret`.
import { BioVec } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DmIoArgumentError } from '../../../core/dm-io/errors.ts';
import { dmIo } from '../../../core/dm-io/io.ts';
import type { PageList } from '../../../core/dm-io/memory.ts';
import type { IoRegionSpec } from '../../../core/dm-io/region.ts';
import {
  dmIoAsync,
  dmIoAsyncBvec,
  dmIoAsyncVm,
  dmIoGet,
  dmIoPut,
  dmIoSync,
  dmIoSyncBvec,
  dmIoSyncVm,
  MAX_SECTORS,
  REQ_OP,
} from '../../../core/index.ts';
import { DmIoServices, READ, WRITE, type Rw } from '../../../core/dm-io/services.ts';
import { FakeDisk, DiskScheduler } from '../../support/dm-io/fake-disk.ts';
import { DmIoFixture, makePageList, makePattern } from '../../support/dm-io/fixture.ts';

const fixture = new DmIoFixture();
const disk = fixture.createDisk(64);
const disk4k = new FakeDisk(fixture.scheduler, 64, { logicalBlockSize: 4096 }, 'disk4k');
const otherLoopDisk = new FakeDisk(new DiskScheduler(), 64, {}, 'elsewhere');
const region: IoRegionSpec = { device: disk, sector: 0, count: 8 };
const data = makePattern(8);
/** A callback that throws, for calls that must be rejected without calling back. */
const failIfCalled = (): never => {
  throw new Error('a rejected call invoked its callback');
};

/** Returns a circular list of `length` pages of one sector each. */
const makeCyclicList = (length: number): PageList => {
  const nodes = Array.from({ length }, () => ({
    page: makePattern(1),
    next: null as PageList | null,
  }));
  nodes.forEach((node, i) => (node.next = nodes[(i + 1) % length] ?? null));
  return nodes[0] as PageList;
};
/** Returns a list of two 8-sector pages that is followed by a cycle. */
const makeListWithCyclicTail = (): PageList => ({
  page: makePattern(8),
  next: { page: makePattern(8), next: makeCyclicList(3) },
});

/** Bypasses the type checker, to pass a value that only a JavaScript caller could pass. */
const untyped = (value: unknown): never => value as never;
/** Returns two regions: a valid one, and a copy with `overrides` applied. */
const withBadRegion = (overrides: Partial<Record<keyof IoRegionSpec, unknown>>): IoRegionSpec[] => [
  region,
  untyped({ ...region, ...overrides }),
];

const deviceLike = { submit: failIfCalled, loop: fixture.scheduler.loop, limits: disk.limits };
/** Returns two regions, of which the second is on a stub device with `overrides` applied. */
const withBadDevice = (overrides: Partial<Record<keyof BlockDevice, unknown>>): IoRegionSpec[] =>
  withBadRegion({ device: { ...deviceLike, ...overrides } });

/**
 * A description, the argument that the error must name, the regions, and the direction (by default
 * WRITE).
 */
type Row = readonly [what: string, argument: string, regions: IoRegionSpec[], rw?: Rw];

const BAD_REGIONS: readonly Row[] = [
  ['no array of regions', 'regions', untyped(null)],
  ['65 regions', 'regions', Array<IoRegionSpec>(65).fill(region)],
  ['a null region', 'regions[1]', untyped([region, null])],
  ['a null device', 'regions[1].device', withBadRegion({ device: null })],
  ['a device without submit', 'regions[1].device', withBadRegion({ device: { name: 'x' } })],
  ['a device without limits', 'regions[1].device', withBadDevice({ limits: undefined })],
  ['a device with an invalid loop', 'regions[1].device', withBadDevice({ loop: {} })],
  ['a device on another loop', 'regions[1].device', withBadRegion({ device: otherLoopDisk })],
  ['a negative sector', 'regions[1].sector', withBadRegion({ sector: -1 })],
  ['a fractional sector', 'regions[1].sector', withBadRegion({ sector: 0.5 })],
  ['a sector beyond 2^53 bytes', 'regions[1].sector', withBadRegion({ sector: MAX_SECTORS + 1 })],
  ['no count', 'regions[1].count', withBadRegion({ count: undefined })],
  [
    'a region that ends past 2^53 bytes',
    'regions[1].count',
    withBadRegion({ sector: MAX_SECTORS - 7 }),
  ],
  ['a negative memorySector', 'regions[1].memorySector', withBadRegion({ memorySector: -1 })],
  [
    'a memorySector that ends past 2^53 bytes',
    'regions[1].memorySector',
    withBadRegion({ memorySector: MAX_SECTORS }),
  ],
  [
    'a sector that is not aligned to 4 KiB',
    'regions[1].sector',
    withBadRegion({ device: disk4k, sector: 4 }),
  ],
  [
    'a count that is not aligned to 4 KiB',
    'regions[1].count',
    withBadRegion({ device: disk4k, count: 4 }),
  ],
  [
    'an unaligned empty region',
    'regions[1].sector',
    withBadRegion({ device: disk4k, sector: 4, count: 0 }),
  ],
  ['an rw that is neither READ nor WRITE', 'rw', [region], untyped(2)],
];

const list = makePageList([makePattern(8)]);
/** Returns a table of one bio vector, without checking the types of its fields. */
const vec = (offset: unknown, length: unknown, page: unknown = data): BioVec[] => [
  untyped({ page, offset, length }),
];
const services = fixture.services;

/** Calls a synchronous service on an 8-sector region in the given direction. */
type Call = (rw: Rw) => unknown;
const callWithPages = (pageList: unknown, offset = 0): Call => {
  return (rw) => services.sync([region], rw, untyped(pageList), offset);
};
const callWithVecs = (vecs: unknown): Call => {
  return (rw) => services.syncBvec([region], rw, untyped(vecs));
};
const callWithBytes = (bytes: unknown, memorySector = 0): Call => {
  return (rw) => services.syncVm([{ ...region, memorySector }], rw, untyped(bytes));
};

/**
 * Invalid buffers, as [description, argument named in the error, call]. Each is invalid for reads
 * and writes, except those marked "read only", which are invalid only for reads.
 */
const BAD_MEMORIES: readonly (readonly [string, string, Call, 'read only'?])[] = [
  ['no page list', 'pageList', callWithPages(null)],
  ['a short page list', 'pageList', callWithPages(makePageList([makePattern(7)]))],
  ['a page list that is too short after the offset', 'pageList', callWithPages(list, 512)],
  ['an offset beyond the first page', 'offset', callWithPages(list, 4096)],
  ['an offset that is not sector-aligned', 'offset', callWithPages(list, 100)],
  ['a negative offset', 'offset', callWithPages(list, -512)],
  ['a page that is not a Uint8Array', 'pageList', callWithPages({ page: [1], next: null })],
  ['an empty page', 'pageList', callWithPages(makePageList([new Uint8Array(0)]))],
  [
    'a page of 100 bytes',
    'pageList',
    callWithPages(makePageList([makePattern(1), new Uint8Array(100), data])),
  ],
  ['a list that ends in undefined', 'pageList', callWithPages({ page: data })],
  ['a cyclic list of one page', 'pageList', callWithPages(makeCyclicList(1)), 'read only'],
  [
    'a cycle after the pages that are needed',
    'pageList',
    callWithPages(makeListWithCyclicTail()),
    'read only',
  ],
  ['no vectors', 'vecs', callWithVecs(undefined)],
  ['a short vector table', 'vecs', callWithVecs(vec(0, 3584))],
  ['a null vector', 'vecs[0]', callWithVecs([null])],
  ['a vector of 100 bytes', 'vecs[0].length', callWithVecs(vec(0, 100))],
  ['an empty vector', 'vecs[0].length', callWithVecs(vec(0, 0))],
  ['a vector past its page', 'vecs[0].offset', callWithVecs(vec(1, 4096))],
  ['a vector without a page', 'vecs[0].page', callWithVecs(vec(0, 4096, null))],
  ['no buffer', 'data', callWithBytes(null)],
  ['a buffer one byte short', 'data', callWithBytes(data.subarray(1))],
  ['a buffer that is too short for memorySector', 'data', callWithBytes(data, 1)],
];

/**
 * Asserts that `call` throws a `DmIoArgumentError` for `argument`, and leaves no I/O or request
 * behind.
 */
function expectRefused(argument: string, call: () => unknown): void {
  let error: unknown;
  try {
    call();
  } catch (caught) {
    error = caught;
  }
  expect(error).toBeInstanceOf(DmIoArgumentError);
  expect((error as DmIoArgumentError).argument).toBe(argument);
  expect((error as Error).message.startsWith(`${argument}: `)).toBe(true);
  fixture.scheduler.drain();
  expect(fixture.scheduler.log).toHaveLength(0);
  expect(services.inFlightCount).toBe(0);
  expect(services.waitingCount).toBe(0);
}

describe('rule 23: argument checks before any I/O', () => {
  const rows = BAD_REGIONS.map(([what, argument, regions, rw = WRITE]) => {
    return { what, argument, regions, rw };
  });

  it.each(rows)('every service rejects $what, naming $argument', ({ argument, regions, rw }) => {
    const vecs = [new BioVec(data, 0, 4096)];
    expectRefused(argument, () => services.sync(regions, rw, list, 0));
    expectRefused(argument, () => services.async(regions, rw, list, 0, failIfCalled, null));
    expectRefused(argument, () => services.syncBvec(regions, rw, vecs));
    expectRefused(argument, () => services.asyncBvec(regions, rw, vecs, failIfCalled, null));
    expectRefused(argument, () => services.syncVm(regions, rw, data));
    expectRefused(argument, () => services.asyncVm(regions, rw, data, failIfCalled, null));
  });

  it.each(rows.filter(({ argument }) => argument !== 'rw'))(
    'dmIo rejects $what, naming $argument',
    ({ argument, regions }) => {
      expectRefused(argument, () => dmIo(fixture.createRequest(REQ_OP.WRITE, 0, data), regions));
      expectRefused(argument, () => dmIo(fixture.createRequest(REQ_OP.DISCARD, 0), regions));
    },
  );

  const memories = BAD_MEMORIES.map(([what, argument, call, only]) => ({
    what,
    argument,
    call,
    only,
  }));

  it.each(memories)(
    'a synchronous service rejects $what, naming $argument',
    ({ argument, call, only }) => {
      expectRefused(argument, () => call(READ));
      if (only === undefined) expectRefused(argument, () => call(WRITE));
    },
  );

  it('the asynchronous services reject invalid buffers too', () => {
    expectRefused('pageList', () =>
      services.async([region], WRITE, makePageList([makePattern(7)]), 0, failIfCalled, null),
    );
    expectRefused('pageList', () =>
      services.async([region], READ, makeCyclicList(1), 0, failIfCalled, null),
    );
    expectRefused('vecs[0].length', () =>
      services.asyncBvec([region], WRITE, vec(0, 100), failIfCalled, null),
    );
    expectRefused('data', () =>
      services.asyncVm([region], WRITE, data.subarray(1), failIfCalled, null),
    );
  });

  it('the asynchronous services reject a callback that is not a function', () => {
    expectRefused('fn', () => services.async([region], WRITE, list, 0, untyped(undefined), null));
    expectRefused('fn', () =>
      services.asyncBvec([region], WRITE, [new BioVec(data, 0, 4096)], untyped({}), null),
    );
    expectRefused('fn', () => services.asyncVm([region], WRITE, data, untyped('done'), null));
  });

  it('dmIo rejects a request with invalid fields', () => {
    const makeRequest = (
      overrides: Partial<Record<keyof ReturnType<DmIoFixture['createRequest']>, unknown>>,
    ) => Object.assign(fixture.createRequest(REQ_OP.WRITE, 0, data), overrides);
    expectRefused('request.client', () => dmIo(makeRequest({ client: null }), [region]));
    expectRefused('request.op', () => dmIo(makeRequest({ op: 7 }), [region]));
    expectRefused('request.flags', () => dmIo(makeRequest({ flags: 2 ** 15 }), [region]));
    expectRefused('request.flags', () => dmIo(makeRequest({ flags: -1 }), [region]));
    expectRefused('request.flags', () => dmIo(makeRequest({ flags: 2 ** 33 }), [region]));
    expectRefused('request.memory', () => dmIo(fixture.createRequest(REQ_OP.READ, 0), [region]));
    const withoutMemory = fixture.createRequest(REQ_OP.WRITE, 0, data);
    withoutMemory.memory.setNone();
    expectRefused('request.memory', () => dmIo(withoutMemory, [region]));
    expectRefused('data', () =>
      dmIo(fixture.createRequest(REQ_OP.WRITE, 0, data.subarray(512)), [region]),
    );
    const offset = fixture.createRequest(REQ_OP.WRITE, 0, data);
    offset.memory.setBytes(data, 5000);
    expectRefused('offset', () => dmIo(offset, [region]));
    const vecs = fixture.createRequest(REQ_OP.WRITE, 0);
    vecs.memory.setVecs([new BioVec(data, 0, 512), new BioVec(data, 0, 4096)], 1);
    expectRefused('vecs', () => dmIo(vecs, [region]));
    const cyclic = fixture.createRequest(REQ_OP.READ, 0);
    cyclic.memory.setPageList(makeCyclicList(2), 0);
    expectRefused('pageList', () => dmIo(cyclic, [region]));
  });

  it('dmIo rejects a request that is already in flight', () => {
    const localFixture = new DmIoFixture();
    const submitted = localFixture.createRequest(REQ_OP.WRITE, 0, data);
    submitted.owner = { dmIoDone: () => undefined };
    const regions = [{ device: localFixture.createDisk(), sector: 0, count: 8 }];
    dmIo(submitted, regions);
    expect(() => dmIo(submitted, regions)).toThrow(/^request: /);
    localFixture.scheduler.drain();
    expect(localFixture.scheduler.log.length).toBe(1);
  });

  it('services without a loop reject regions on two different loops, and an empty region list', () => {
    const services = new DmIoServices();
    services.get(1);
    expectRefused('regions[1].device', () =>
      services.syncVm(withBadRegion({ device: otherLoopDisk }), WRITE, data),
    );
    expectRefused('regions', () => services.asyncVm([], WRITE, data, failIfCalled, null));
  });

  it('the services do not throw for boundary values, although the device may return EIO', () => {
    const localFixture = new DmIoFixture();
    const device: BlockDevice = localFixture.createDisk(64);
    const last = { device, sector: MAX_SECTORS - 8, count: 8 };
    expect(localFixture.services.syncVm([last], WRITE, data).ret).toBe(-5);
    expect(
      localFixture.services.syncVm(
        Array<IoRegionSpec>(64).fill({ ...last, sector: 0 }),
        WRITE,
        data,
      ).ret,
    ).toBe(0);
    expect(
      localFixture.services.sync([{ device, sector: 0, count: 8 }], WRITE, makeCyclicList(7), 0)
        .ret,
    ).toBe(0);
    expect(
      localFixture.services.sync(
        [{ device, sector: 0, count: 16 }],
        WRITE,
        makeListWithCyclicTail(),
        0,
      ).ret,
    ).toBe(0);
    expect(
      localFixture.services.syncVm([{ device, sector: 0, count: 0 }], WRITE, new Uint8Array(0)).ret,
    ).toBe(0);
  });
});

describe('rule 23: calls without a reserve', () => {
  it('all six module-level services are rejected', () => {
    const vecs = [new BioVec(data, 0, 4096)];
    expectRefused('reserve', () => dmIoSync([region], WRITE, list, 0));
    expectRefused('reserve', () => dmIoAsync([region], WRITE, list, 0, failIfCalled, null));
    expectRefused('reserve', () => dmIoSyncBvec([region], WRITE, vecs));
    expectRefused('reserve', () => dmIoAsyncBvec([region], WRITE, vecs, failIfCalled, null));
    expectRefused('reserve', () => dmIoSyncVm([region], WRITE, data));
    expectRefused('reserve', () => dmIoAsyncVm([region], WRITE, data, failIfCalled, null));
  });

  it.each([0, -1, 0.5, NaN, Infinity, 16385, '1', undefined])(
    'dmIoGet(%p) is rejected',
    (pages) => {
      expectRefused('pages', () => dmIoGet(untyped(pages)));
      expectRefused('reserve', () => dmIoSyncVm([region], WRITE, data));
    },
  );

  it('dmIoGet rejects an invalid loop', () => {
    expectRefused('loop', () => dmIoGet(1, untyped(null)));
    expectRefused('loop', () => dmIoGet(1, untyped({ defer: failIfCalled })));
    expectRefused('reserve', () => dmIoSyncVm([region], WRITE, data));
  });

  it('dmIoPut rejects pages that were never reserved', () => {
    expectRefused('pages', () => dmIoPut(1));
  });
});
