// The per-request path allocates nothing: bytes of garbage per request after warm-up, through the client
// and through the services, near and far on the device. A planted object is seen.
import { BioVec, type Bio } from '../../core/block/bio.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { DmIoClient } from '../../core/dm-io/client.ts';
import type { IoRegionSpec } from '../../core/dm-io/region.ts';
import { DmIoRequest, type DmIoOwner } from '../../core/dm-io/request.ts';
import { DmIoServices, WRITE } from '../../core/dm-io/services.ts';
import { pages, pattern } from '../support/dm-io/fixture.ts';
import { CLEAN_BYTES, garbagePerStep } from '../support/util/allocations.ts';
import { createManualLoop } from '../support/fakes/manual-loop.ts';
import { NullDevice } from '../support/fakes/null-device.ts';

const NEAR = 8;
const DATA = pattern(8);
/** Past 2^31 sectors, 1 TiB, a number no longer fits a machine word of V8's. */
const FAR = 2 ** 40;

/** One that does what a hot path must not. */
class LitteringDevice extends NullDevice {
  litter: { readonly sector: number } | null = null;

  override submit(bio: Bio): void {
    this.litter = { sector: bio.sector };
    super.submit(bio);
  }
}

class Counter implements DmIoOwner {
  ended = 0;

  dmIoDone(): void {
    this.ended += 1;
  }
}

function clientGarbage(device: BlockDevice, count: number, sector: number, flags: number): number {
  const client = new DmIoClient(device.loop, 64, 64);
  const request = new DmIoRequest();
  const owner = new Counter();
  request.op = REQ_OP.WRITE;
  request.flags = flags;
  request.owner = owner;
  request.memory.setBytes(new Uint8Array(4096), 0);
  const bytes = garbagePerStep(() => {
    request.clearRegions();
    for (let i = 0; i < count; i += 1) request.addRegion(device, sector, 8);
    client.submit(request);
    device.loop.run();
    if (request.inFlight) device.loop.run();
  });
  expect(owner.ended).toBeGreaterThan(0);
  expect(client.biosInFlight).toBe(0);
  return bytes;
}

type Submit = (
  services: DmIoServices,
  regions: readonly IoRegionSpec[],
  fn: (bits: unknown, context: Counter) => void,
  counter: Counter,
) => void;

const VECS = [new BioVec(DATA, 0, 1024), new BioVec(DATA, 1024, 3072)];
const LIST = pages([DATA, DATA]);
const SERVICES: readonly (readonly [name: string, Submit])[] = [
  ['dmIoAsyncVm', (to, regions, fn, counter) => to.asyncVm(regions, WRITE, DATA, fn, counter)],
  ['dmIoAsyncBvec', (to, regions, fn, counter) => to.asyncBvec(regions, WRITE, VECS, fn, counter)],
  ['dmIoAsync', (to, regions, fn, counter) => to.async(regions, WRITE, LIST, 512, fn, counter)],
];

function serviceGarbage(submit: Submit): number {
  const loop = createManualLoop();
  const device = new NullDevice(loop);
  const services = new DmIoServices();
  services.get(1, loop);
  const regions = Array.from({ length: 64 }, () => ({ device, sector: NEAR, count: 8 }));
  const counter = new Counter();
  const fn = (_bits: unknown, context: Counter): void => context.dmIoDone();
  const bytes = garbagePerStep(() => {
    submit(services, regions, fn, counter);
    loop.run();
  });
  expect(counter.ended).toBeGreaterThan(0);
  expect(services.underWay).toBe(0);
  return bytes;
}

describe('garbage per request', () => {
  it.each([
    ['one region', 1, NEAR, 0],
    ['64 regions', 64, NEAR, 0],
    ['64 regions, with PREFLUSH', 64, NEAR, REQ_FLAG.PREFLUSH],
    ['64 regions behind 1 TiB', 64, FAR, 0],
  ])('%s, client.submit', (_, count, sector, flags) => {
    const device = new NullDevice(createManualLoop());
    expect(clientGarbage(device, count, sector, flags)).toBeLessThan(CLEAN_BYTES);
  });

  it.each(SERVICES)('64 regions, %s', (_, submit) => {
    expect(serviceGarbage(submit)).toBeLessThan(CLEAN_BYTES);
  });

  it('is seen when it is there', () => {
    const littered = clientGarbage(new LitteringDevice(createManualLoop()), 2, NEAR, 0);
    expect(littered).toBeGreaterThan(2 * 16);
  });
});
