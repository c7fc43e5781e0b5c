// Checks that dm-io, dmiod's version of the kernel's library for I/O to several devices, allocates
// nothing on the JavaScript heap per request. It covers both APIs, DmIoClient and DmIoServices. The
// requests go to a device that does no work. A region is one range of sectors that a request
// writes.
import { BioVec, type Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { IoRegionSpec } from '../../../core/dm-io/region.ts';
import { DmIoRequest, type DmIoOwner } from '../../../core/dm-io/request.ts';
import { DmIoServices, WRITE } from '../../../core/dm-io/services.ts';
import { makePageList, makePattern } from '../../support/dm-io/fixture.ts';
import { NO_ALLOC_LIMIT_BYTES, measureAllocPerStep } from '../../support/util/allocations.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { NullDevice } from '../../support/fakes/null-device.ts';

const LOW_SECTOR = 8;
const DATA = makePattern(8);
/**
 * A sector number above 2^31 (which is 1 TiB). It does not fit V8's small integers, so V8 may box
 * it, that is, store it in a heap object.
 */
const HIGH_SECTOR = 2 ** 40;

/** Allocates one object per bio, to prove that the measurement detects allocations. */
class AllocatingDevice extends NullDevice {
  garbage: { readonly sector: number } | null = null;

  override submit(bio: Bio): void {
    this.garbage = { sector: bio.sector };
    super.submit(bio);
  }
}

/** Counts completed requests. */
class Counter implements DmIoOwner {
  completed = 0;

  dmIoDone(): void {
    this.completed += 1;
  }
}

/**
 * Returns the bytes allocated per `client.submit` and completion of a 4 KiB write to `count`
 * regions, all at `sector` on `device`. Also asserts that requests completed and that no bio is
 * left in flight.
 */
function measureClientAlloc(
  device: BlockDevice,
  count: number,
  sector: number,
  flags: number,
): number {
  const client = new DmIoClient(device.loop, 64, 64);
  const request = new DmIoRequest();
  const owner = new Counter();
  request.op = REQ_OP.WRITE;
  request.flags = flags;
  request.owner = owner;
  request.memory.setBytes(new Uint8Array(4096), 0);
  const bytes = measureAllocPerStep(() => {
    request.clearRegions();
    for (let i = 0; i < count; i += 1) request.addRegion(device, sector, 8);
    client.submit(request);
    device.loop.run();
    if (request.inFlight) device.loop.run();
  });
  expect(owner.completed).toBeGreaterThan(0);
  expect(client.biosInFlight).toBe(0);
  return bytes;
}

/** Submits one write through a method of `services`, with the completion callback `fn`. */
type Submit = (
  services: DmIoServices,
  regions: readonly IoRegionSpec[],
  fn: (bits: unknown, context: Counter) => void,
  counter: Counter,
) => void;

const VECS = [new BioVec(DATA, 0, 1024), new BioVec(DATA, 1024, 3072)];
const LIST = makePageList([DATA, DATA]);
const SERVICES: readonly (readonly [name: string, Submit])[] = [
  [
    'dmIoAsyncVm',
    (services, regions, fn, counter) => services.asyncVm(regions, WRITE, DATA, fn, counter),
  ],
  [
    'dmIoAsyncBvec',
    (services, regions, fn, counter) => services.asyncBvec(regions, WRITE, VECS, fn, counter),
  ],
  [
    'dmIoAsync',
    (services, regions, fn, counter) => services.async(regions, WRITE, LIST, 512, fn, counter),
  ],
];

/**
 * Returns the bytes allocated per call of `submit` with 64 regions, including the completion. Also
 * asserts that requests completed and that none is left in flight.
 */
function measureServiceAlloc(submit: Submit): number {
  const loop = createManualLoop();
  const device = new NullDevice(loop);
  const services = new DmIoServices();
  services.get(1, loop);
  const regions = Array.from({ length: 64 }, () => ({ device, sector: LOW_SECTOR, count: 8 }));
  const counter = new Counter();
  const fn = (_bits: unknown, context: Counter): void => context.dmIoDone();
  const bytes = measureAllocPerStep(() => {
    submit(services, regions, fn, counter);
    loop.run();
  });
  expect(counter.completed).toBeGreaterThan(0);
  expect(services.inFlightCount).toBe(0);
  return bytes;
}

describe('a dm-io request', () => {
  it.each([
    ['one region', 1, LOW_SECTOR, 0],
    ['64 regions', 64, LOW_SECTOR, 0],
    ['64 regions with PREFLUSH', 64, LOW_SECTOR, REQ_FLAG.PREFLUSH],
    ['64 regions beyond 1 TiB', 64, HIGH_SECTOR, 0],
  ])('to %s allocates nothing in client.submit', (_, count, sector, flags) => {
    const device = new NullDevice(createManualLoop());
    expect(measureClientAlloc(device, count, sector, flags)).toBeLessThan(NO_ALLOC_LIMIT_BYTES);
  });

  it.each(SERVICES)('to 64 regions allocates nothing in %s', (_, submit) => {
    expect(measureServiceAlloc(submit)).toBeLessThan(NO_ALLOC_LIMIT_BYTES);
  });

  it('is measured as allocating if the device allocates', () => {
    const allocatedBytes = measureClientAlloc(
      new AllocatingDevice(createManualLoop()),
      2,
      LOW_SECTOR,
      0,
    );
    expect(allocatedBytes).toBeGreaterThan(2 * 16);
  });
});
