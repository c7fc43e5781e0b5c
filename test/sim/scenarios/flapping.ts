// A leg that is slow, quick and slow again. It is put out for that (--slow-leg), and the daemon's own rule brings it
// back. No client may notice, and it must not come and go for ever.
import { Prng } from '../../../core/base/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { detachDevice, readdLeg } from '../../../core/mirror/legs/membership.ts';
import { ReturnTrials, TRIES } from '../../../daemon/devices/manage/backoff.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallSet } from '../harness/options.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import type { Trace, World } from '../harness/simulation.ts';

const STORY_MS = 1_200_000;
/** A client asks so often. */
const PAUSE_MS = 250;
const SLOW_TIMES = 2000;
/** All tries of a leg take half of the story. */
const RETURN_DELAY_MS = 1000;

export function runFlapping(seed: number, trace: Trace = null): SimResult {
  const options = {
    ...smallSet({ seed, legs: 2 }),
    avoidsSlowLegs: true,
    slowLeg: { times: 10, ms: 1000 },
  };
  const prng = new Prng(seed);
  const [slowMs, quickMs] = [prng.between(1500, 30_000), prng.between(1500, 30_000)];
  return playStory(options, trace, (world) => {
    const trials = new ReturnTrials(RETURN_DELAY_MS);
    let departures = 0;
    world.onEvent = ({ kind }) => {
      if (kind === 'leg-failed') departures += 1;
    };
    world.start();
    for (let turn = 0; world.clock.nowMs() < STORY_MS; turn += 1) {
      const isSlow = (turn * PAUSE_MS) % (slowMs + quickMs) < slowMs;
      at(world.disks, 1).faults.slowness = isSlow ? SLOW_TIMES : 1;
      const op = turn % 2 === 0 ? REQ_OP.WRITE : REQ_OP.READ;
      const sector = (turn * 7) % options.sectors;
      world.submit({ op, flags: REQ_FLAG.NONE, sector, sectors: 1 });
      world.pass(PAUSE_MS);
      lookAtLegs(world, trials);
    }
    if (departures !== 1 + TRIES) {
      throw new SimFailure('liveness', `a slow leg was put out ${departures} times`);
    }
    at(world.disks, 1).faults.slowness = 1;
    world.rest();
    world.stopCleanly();
  });
}

/** As LegReturn does. */
function lookAtLegs(world: World, trials: ReturnTrials): void {
  const { set, loop } = world.daemon;
  const now = world.clock.nowMs();
  for (const leg of set.legs) {
    const { name } = leg;
    if (!trials.isDue({ leg: name, state: leg.shownState }, now)) continue;
    if (set.slowLegs.isSlow(leg) || leg.inFlight > 0) {
      trials.putOff(name, now);
      continue;
    }
    const disk = at(world.disks, 1);
    detachDevice(leg);
    if (disk.isOpen) disk.close();
    disk.open(loop, false);
    world.attached.add(name);
    readdLeg(set, leg, disk, true, () => undefined);
    trials.tried(name, now, null);
  }
}
