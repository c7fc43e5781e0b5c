// A simulator scenario in which the storage below all legs fails for a while, as a full thin pool
// does, and then works again. As in the product's file I/O engines, a failed flush or FUA write
// sets an error on the disk, which also fails later flushes and FUA writes until the error has been
// cleared. The mirror must recover without a restart, a command or a client request.
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from '../harness/failure.ts';
import type { FaultKind } from '../faults/disk-faults.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

const REGIONS = 4;
/**
 * One sector of checksums covers this much data, so each region's checksums are in a separate
 * sector.
 */
const REGION_SECTORS = 1024;
const CLEAN_AFTER_MS = 100;
/** Several times the longest retry interval of the mirror. */
const RECOVERY_MS = 120_000;
const FLUSH = { op: REQ_OP.FLUSH, flags: REQ_FLAG.NONE, sector: 0, sectors: 0 };

/**
 * Runs one outage. The seed selects the number of legs, what fails and the client requests.
 */
export function runSyncOutage(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 45);
  const options = {
    ...smallMirrorOptions({ seed, legs: prng.pick([1, 2, 3]) }),
    atlas: 'broken' as const,
    regionSectors: REGION_SECTORS,
    sectors: REGIONS * REGION_SECTORS,
    keepsChecksums: prng.ratio(1, 2),
    cleanAfterMs: CLEAN_AFTER_MS,
  };
  return runScenario(options, trace, (sim) => {
    const { disks } = sim;
    for (const disk of disks) disk.latchSyncErrors();
    sim.start();
    for (let region = 0; region < REGIONS; region += 1) writeBlock(sim, region);
    sim.advanceTime(10 * CLEAN_AFTER_MS);
    sendRequests(sim, prng);

    const fault = prng.pick(['flush', 'all writes', 'metadata writes'] as const);
    for (const disk of disks) inject(disk, fault);
    sendRequests(sim, prng);
    sim.advanceTime(prng.pick([1, 2 * CLEAN_AFTER_MS, 40_000]));
    for (const disk of disks) disk.faults.clear();

    sim.advanceTime(RECOVERY_MS);
    checkRecovered(sim);
    sim.stopCleanly();
  });
}

function writeBlock(sim: Simulation, region: number, flags: number = REQ_FLAG.NONE): void {
  sim.submit({ op: REQ_OP.WRITE, flags, sector: region * REGION_SECTORS, sectors: 8 });
}

/** Submits up to three random writes or flushes. Some of them may still be in flight on return. */
function sendRequests(sim: Simulation, prng: Prng): void {
  for (let left = prng.below(4); left > 0; left -= 1) {
    if (prng.ratio(1, 4)) sim.submit(FLUSH);
    else writeBlock(sim, prng.below(REGIONS), prng.pick([REQ_FLAG.NONE, REQ_FLAG.FUA]));
    sim.advanceBy(prng.below(20));
  }
}

/**
 * Makes requests fail with EIO until the faults are cleared: only flushes, all writes and flushes,
 * or only writes to the metadata area.
 */
function inject(disk: SimDisk, fault: 'flush' | 'all writes' | 'metadata writes'): void {
  const add = (kind: FaultKind, first: number): void =>
    disk.faults.add({ kind, first, last: disk.sectors - 1, errno: ERRNO.EIO, remaining: Infinity });
  if (fault === 'metadata writes') add('write', disk.metadataStart);
  else add('flush', 0);
  if (fault === 'all writes') add('write', 0);
}

/**
 * Checks that the mirror serves I/O and keeps checksums again. A leg that was ejected during the
 * outage may stay ejected, because re-adding it is the daemon's task.
 *
 * Also evicts the cached blocks that a failed flush never wrote, so that the checkers see what is
 * really on the disks. Each client's first flush may still fail, to report lost writes. A read, a
 * FUA write and another flush must then succeed.
 */
function checkRecovered(sim: Simulation): void {
  const { state } = getMirrorStatus(sim.daemon.mirror);
  if (state !== 'in-sync' && state !== 'degraded') {
    throw new SimFailure('I9', `the mirror is still ${state} after the outage`);
  }
  const unprotectedLeg = sim.daemon.mirror.legs.find((leg) => leg.isActive && !leg.hasChecksums);
  if (sim.options.keepsChecksums === true && unprotectedLeg !== undefined) {
    throw new SimFailure('S1', `${unprotectedLeg.name} keeps no checksums after the outage`);
  }
  // Evict the blocks that a failed sync dropped from the cache, to expose any data or checksum that
  // the mirror did not write again.
  for (const { medium } of sim.disks) medium.evictLostBlocks();
  sim.runUntilIdle();
  // Submit one FLUSH per client to consume the pending errors, because each client receives the
  // error for its lost writes once.
  for (let left = sim.origins.length; left > 0; left -= 1) sim.submit(FLUSH);
  sim.runUntilIdle();
  sim.onOpDone = (op) => {
    if (op.error !== ERRNO.OK) throw new SimFailure('I9', `${String(op)} failed after the outage`);
  };
  sim.readAll();
  writeBlock(sim, 0, REQ_FLAG.FUA);
  sim.submit(FLUSH);
  sim.runUntilIdle();
}
