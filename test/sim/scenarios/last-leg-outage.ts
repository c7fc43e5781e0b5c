// A simulator scenario for `--on-peer-loss wait-for-fence`, in which the servers of all legs are down
// for much longer than the leg timeout. Requests must wait. If all acknowledged writes were durable,
// the requests must then succeed. Otherwise the next flush must fail.
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions, type SimOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { assert } from '../../../core/base/assert.ts';

const REGIONS = 4;
const TIMEOUT_MS = 1000;
const DOWN_MS = 20 * TIMEOUT_MS;
/** Several times the longest interval between connection attempts, of which one in five fails. */
const RECOVERY_MS = 120_000;
const TCP_TIMEOUT_MS = 2 * RECOVERY_MS;
const FLUSH = { op: REQ_OP.FLUSH, flags: REQ_FLAG.NONE, sector: 0, sectors: 0 };

/** Runs one outage. The seed selects the numbers of legs and links, the fault and the requests. */
export function runLastLegOutage(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 45);
  const legs = prng.pick([1, 2, 3]);
  return runScenario(genOptions(seed, prng, legs, false), trace, (sim) => {
    sim.start();
    for (let region = 0; region < REGIONS; region += 1) writeBlock(sim, region);
    sim.advanceTime(RECOVERY_MS);
    const hasUnflushedWrite = prng.ratio(1, 2);
    if (hasUnflushedWrite) writeBlock(sim, 0);
    sim.advanceTime(100);

    // The model of the checkers does not allow all legs to lose their caches, so only the server
    // processes die. The client cannot tell the difference.
    for (const site of sim.remoteSites) site?.crashServer(false, DOWN_MS);
    for (const disk of sim.disks) disk.lastFaultStep = sim.step;
    const upMs = sim.clock.nowMs() + DOWN_MS;
    sim.onOpDone = (op) => {
      const isExpected = hasUnflushedWrite
        ? op.op !== REQ_OP.FLUSH || op.error !== ERRNO.OK
        : op.error === ERRNO.OK;
      if (sim.clock.nowMs() < upMs) throw new SimFailure('last leg', `${String(op)} did not wait`);
      if (!isExpected) throw new SimFailure('last leg', `${String(op)} returned ${op.error}`);
    };
    const delayMs = prng.pick([0, 1, 8 * TIMEOUT_MS]);
    sim.clock.schedule(delayMs * 1000, () => {
      for (let left = 1 + prng.below(3); left > 0; left -= 1) {
        if (prng.ratio(1, 3)) sim.submit({ ...FLUSH, op: REQ_OP.READ, sectors: 64 });
        else writeBlock(sim, prng.below(REGIONS));
      }
      sim.submit(FLUSH);
    });
    sim.advanceTime(RECOVERY_MS);
    sim.runUntilIdle();
    checkRecovered(sim);
  });
}

/**
 * Interrupts a dmiod that serves the only leg and has an unflushed write. After a clean stop or a change
 * of address, no request may fail. After a power cut without a sync, the flush must fail.
 */
export function runServerRestart(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 45);
  return runScenario(genOptions(seed, prng, 1, true), trace, (sim) => {
    sim.start();
    const [site] = sim.remoteSites;
    assert(site !== null && site !== undefined, 'the leg is not remote');
    const cutPower = (): void => site.crashServer(true, DOWN_MS);
    for (let region = 0; region < REGIONS; region += 1) writeBlock(sim, region);
    sim.advanceTime(RECOVERY_MS);
    for (;;) {
      writeBlock(sim, 0);
      sim.advanceTime(100);
      const fault = prng.pick(['stop', 'stop', 'new address', 'failed sync', 'power cut']);
      const losesCache = fault === 'failed sync' || fault === 'power cut';
      if (fault === 'new address')
        for (const { connection } of site.server.connections)
          connection.stall(TCP_TIMEOUT_MS * 1000);
      else if (fault === 'power cut') cutPower();
      else site.server.stop(!losesCache, cutPower);
      site.server.disk.lastFaultStep = sim.step;
      sim.advanceTime(100);
      const errors: number[] = [];
      sim.onOpDone = ({ error }) => errors.push(error);
      if (!losesCache) writeBlock(sim, 0);
      sim.submit(FLUSH);
      sim.advanceTime(RECOVERY_MS);
      if (errors.length === 0 || errors.some((error) => (error !== ERRNO.OK) !== losesCache))
        throw new SimFailure('last leg', `after a ${fault}, the results are [${errors.join()}]`);
      if (losesCache) return;
      // A write that is still in the old connection must not undo this one.
      writeBlock(sim, 0);
      sim.advanceTime(TCP_TIMEOUT_MS);
      checkRecovered(sim);
    }
  });
}

/**
 * Lets a relay hold back a write to the only leg, and forge the close of its connection. The write arrives
 * long after it has been resent and overwritten, and must then have no effect.
 */
export function runForgedClose(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 45);
  return runScenario(genOptions(seed, prng, 1, true), trace, (sim) => {
    sim.start();
    const [site] = sim.remoteSites;
    assert(site !== null && site !== undefined, 'the leg is not remote');
    for (let region = 0; region < REGIONS; region += 1) writeBlock(sim, region);
    sim.advanceTime(RECOVERY_MS);
    // The region is then dirty, so that the held request is the data, and not an update of the bitmap.
    writeBlock(sim, 0);
    sim.advanceTime(100);
    for (const { connection } of site.server.connections)
      connection.forgeClose(prng.pick([1000, 100_000]), TCP_TIMEOUT_MS * 1000);
    writeBlock(sim, 0);
    sim.advanceTime(RECOVERY_MS);
    writeBlock(sim, 0);
    sim.submit(FLUSH);
    sim.advanceTime(TCP_TIMEOUT_MS);
    checkRecovered(sim);
  });
}

function genOptions(seed: number, prng: Prng, legs: number, isDmiod: boolean): SimOptions {
  const remote = {
    legs: new Array<boolean>(legs).fill(true),
    links: prng.pick([1, 2]),
    timeoutMs: TIMEOUT_MS,
    faultEvery: 0,
    swapsContent: false,
    renewsConnections: false,
    isDmiod,
    waitsForLastLeg: true,
  };
  return {
    ...smallMirrorOptions({ seed, legs }),
    // Regions are large, so that the client recognizes the servers by blocks that nothing overwrites.
    regionSectors: 64,
    sectors: REGIONS * 64,
    atlas: 'broken' as const,
    cleanAfterMs: 5000,
    remote,
  };
}

function writeBlock(sim: Simulation, region: number): void {
  sim.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.NONE, sector: region * 64 + 16, sectors: 8 });
}

/** Checks that all requests succeed once each client has had the chance to receive a flush error. */
function checkRecovered(sim: Simulation): void {
  sim.onOpDone = () => undefined;
  for (let left = sim.origins.length; left > 0; left -= 1) sim.submit(FLUSH);
  sim.runUntilIdle();
  sim.onOpDone = (op) => {
    if (op.error !== ERRNO.OK) throw new SimFailure('I9', `${String(op)} failed after the outage`);
  };
  sim.readAll();
  writeBlock(sim, 0);
  sim.submit(FLUSH);
  sim.runUntilIdle();
}
