// `npm run bench:dm-io` measures the CPU time that the dm-io library spends per region (a range of
// sectors on one device), for writes to 1, 2, 8 and 64 regions of 4 KiB. It covers two APIs
// ("paths"): DmIoClient.submit and DmIoServices.asyncVm. Requests complete from a `Loop`, a
// completion queue that this script runs manually.
//
// The script uses CPU time because a busy machine distorts that less than elapsed time. It asserts
// nothing; test/integration/perf/dm-io-alloc.test.ts asserts that these paths do not allocate.
import type { BlockDevice } from '../../core/block/device.ts';
import type { Loop } from '../../core/block/loop.ts';
import { MemoryDevice } from '../../core/block/memory-device.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { DmIoClient } from '../../core/dm-io/client.ts';
import { IoRegion } from '../../core/dm-io/region.ts';
import { DmIoRequest } from '../../core/dm-io/request.ts';
import { DmIoServices, WRITE } from '../../core/dm-io/services.ts';
import { createManualLoop } from '../support/fakes/manual-loop.ts';
import { NullDevice } from '../support/fakes/null-device.ts';

const SECTORS = 8;
const REGION_COUNTS = [1, 2, 8, 64];
const ROUNDS = 40;
const REGIONS_PER_ROUND = 64_000;
/**
 * The number of 4 KiB chunks that the writes cycle through, summed over all devices. The total is
 * fixed so that every region count has the same CPU cache footprint.
 */
const FOOTPRINT_CHUNKS = 256;

type MakeDevice = (loop: Loop) => BlockDevice;

const DEVICES: readonly (readonly [name: string, MakeDevice])[] = [
  ['memory', (loop) => new MemoryDevice(loop, FOOTPRINT_CHUNKS * SECTORS)],
  // The null device transfers no data, which isolates the overhead of dm-io.
  ['null', (loop) => new NullDevice(loop)],
];

/**
 * Creates a function that submits one write to the given regions. `onComplete` is called when the
 * write completes.
 */
type MakePath = (loop: Loop, onComplete: () => void) => (regions: readonly IoRegion[]) => void;

const PATHS: readonly (readonly [name: string, MakePath])[] = [
  [
    'client.submit, contiguous',
    (loop, onComplete) => {
      const client = new DmIoClient(loop, 64, 64);
      const request = new DmIoRequest();
      request.owner = { dmIoDone: onComplete };
      request.op = REQ_OP.WRITE;
      request.memory.setBytes(new Uint8Array(SECTORS * 512), 0);
      return (regions) => {
        request.clearRegions();
        for (const { device, sector, count } of regions) request.addRegion(device, sector, count);
        client.submit(request);
      };
    },
  ],
  [
    'dmIoAsyncVm',
    (loop, onComplete) => {
      const services = new DmIoServices();
      const data = new Uint8Array(SECTORS * 512);
      services.get(1, loop);
      return (regions) => services.asyncVm(regions, WRITE, data, onComplete, null);
    },
  ],
];

/**
 * Creates `count` devices, and returns a function that writes one region on each of them in a
 * single request and runs the loop until the request completes. Each call moves on to the next 4
 * KiB, wrapping around within FOOTPRINT_CHUNKS.
 */
function makeStep(makePath: MakePath, makeDevice: MakeDevice, count: number): () => void {
  const loop = createManualLoop();
  const regions = Array.from({ length: count }, () => new IoRegion(makeDevice(loop), 0, SECTORS));
  const end = (FOOTPRINT_CHUNKS / count) * SECTORS;
  let isComplete = false;
  const submit = makePath(loop, () => (isComplete = true));
  return () => {
    for (const region of regions) region.sector = (region.sector + SECTORS) % end;
    isComplete = false;
    submit(regions);
    while (!isComplete) loop.run();
  };
}

/**
 * Calls `step`, which writes `regions` regions, until REGIONS_PER_ROUND regions have been written.
 * Returns the CPU time per region in nanoseconds.
 */
function measureNsPerRegion(step: () => void, regions: number): number {
  const steps = Math.ceil(REGIONS_PER_ROUND / regions);
  const start = process.cpuUsage();
  for (let i = 0; i < steps; i += 1) step();
  const { user, system } = process.cpuUsage(start);
  return ((user + system) * 1000) / steps / regions;
}

console.log(`4 KiB per region, best of ${ROUNDS} rounds of ${REGIONS_PER_ROUND} regions`);
console.log('path                      device  regions  ns/region');
for (const [path, makePath] of PATHS) {
  for (const [device, makeDevice] of DEVICES) {
    const rows = REGION_COUNTS.map((count) => {
      return { count, step: makeStep(makePath, makeDevice, count), ns: Infinity };
    });
    // Interleave the region counts, so that other load on the machine affects them equally.
    for (let round = 0; round < ROUNDS; round += 1) {
      for (const row of rows) row.ns = Math.min(row.ns, measureNsPerRegion(row.step, row.count));
    }
    for (const { count, ns } of rows) {
      const columns = String(count).padStart(8) + ns.toFixed(1).padStart(11);
      console.log(path.padEnd(26) + device.padEnd(7) + columns);
    }
  }
}
