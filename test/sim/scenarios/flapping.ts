// A simulator scenario in which leg 1 of a two-leg mirror alternates between slow and fast. The
// mirror ejects a leg that has been ten times slower than the other for one second (the
// `--slow-leg` rule), and the leg is then re-added after increasing delays, as the daemon would do.
// Clients must see no error. The leg must be ejected once initially and once after each of the
// `MAX_RE_ADD_ATTEMPTS` re-adds, and the cycle must then stop.
import { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { ReAddBackoff, MAX_RE_ADD_ATTEMPTS } from '../../../daemon/membership/backoff.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

const DURATION_MS = 1_200_000;
/** The time between client requests. */
const REQUEST_INTERVAL_MS = 250;
/** The factor by which the latency of leg 1 increases during a slow phase. */
const SLOW_FACTOR = 2000;
/**
 * The initial re-add delay. With backoff, all attempts together take about half of `DURATION_MS`.
 */
const RETURN_DELAY_MS = 1000;

/** Runs the scenario. The seed determines the lengths of the slow and fast phases. */
export function runFlapping(seed: number, trace: Trace = null): SimResult {
  const options = {
    ...smallMirrorOptions({ seed, legs: 2 }),
    avoidsSlowLegs: true,
    slowLeg: { times: 10, ms: 1000 },
  };
  const prng = new Prng(seed);
  const [slowMs, fastMs] = [prng.between(1500, 30_000), prng.between(1500, 30_000)];
  return runScenario(options, trace, (sim) => {
    const backoff = new ReAddBackoff(RETURN_DELAY_MS);
    let ejections = 0;
    sim.onEvent = ({ kind }) => {
      if (kind === 'leg-failed') ejections += 1;
    };
    sim.start();
    for (let turn = 0; sim.clock.nowMs() < DURATION_MS; turn += 1) {
      const isSlow = (turn * REQUEST_INTERVAL_MS) % (slowMs + fastMs) < slowMs;
      at(sim.disks, 1).faults.latencyFactor = isSlow ? SLOW_FACTOR : 1;
      const op = turn % 2 === 0 ? REQ_OP.WRITE : REQ_OP.READ;
      const sector = (turn * 7) % options.sectors;
      sim.submit({ op, flags: REQ_FLAG.NONE, sector, sectors: 1 });
      sim.advanceTime(REQUEST_INTERVAL_MS);
      reAddDueLegs(sim, backoff);
    }
    if (ejections !== 1 + MAX_RE_ADD_ATTEMPTS) {
      throw new SimFailure('liveness', `the slow leg was ejected ${ejections} times`);
    }
    at(sim.disks, 1).faults.latencyFactor = 1;
    sim.runUntilIdle();
    sim.stopCleanly();
  });
}

/**
 * Re-adds the ejected leg when its backoff has expired and it is no longer slow, as the daemon's
 * `AutoReAdd` does. Postpones the attempt if the leg is still slow or has I/O in flight.
 */
function reAddDueLegs(sim: Simulation, backoff: ReAddBackoff): void {
  const { mirror, loop } = sim.daemon;
  const nowMs = sim.clock.nowMs();
  for (const leg of mirror.legs) {
    const { name } = leg;
    if (!backoff.isDue({ leg: name, state: leg.reportedState }, nowMs)) continue;
    if (mirror.slowLegs.isSlow(leg) || leg.inFlight > 0) {
      backoff.postpone(name, nowMs);
      continue;
    }
    const disk = at(sim.disks, 1);
    leg.detachDevice();
    if (disk.isOpen) disk.close();
    disk.open(loop, false);
    sim.attached.add(name);
    reAddLeg(mirror, leg, disk, true, () => undefined);
    backoff.recordAttempt(name, nowMs, null);
  }
}
