// Two parts of one set, started apart from each other: what law I11 is about. The model knows one
// truth only, so nobody judges reads here; the one question is what the next start of all decides.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { checkSplitBrain, type Partition } from '../checkers/i11-split-brain.ts';
import { Prng } from '../../../core/base/prng.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { listInSyncDisks } from '../devices/native-legs.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

/** How a life ends: cleanly, or by a kill after so many events. */
type StopMode = 'clean' | number;

const STOP_MODES: readonly StopMode[] = ['clean', 0, 1, 2, 3, 5, 8, 12, 18, 26, 40, 60];
/** Which legs are started alone, one part after the other. */
const PARTITIONS: readonly (readonly [number[], number[]])[] = [
  [[0], [1]],
  [[0], [1]],
  [[0], [1, 2]],
  [[1, 2], [0]],
];
/** Every way to end three lives, of every split of two legs and of three. */
const SCENARIO_COUNT = PARTITIONS.length * STOP_MODES.length ** 3;

/** Any seed. Neighbours are of different splits and ends: 37 and APART have no divisor in common. */
export function runSplitBrain(seed: number, trace: Trace = null): SimResult {
  const scenario = (37 * seed) % SCENARIO_COUNT;
  const getStopMode = (incarnation: number): StopMode =>
    at(STOP_MODES, Math.floor(scenario / STOP_MODES.length ** incarnation) % STOP_MODES.length);
  const partition = Math.floor(scenario / STOP_MODES.length ** 3);
  const [firstLegs, secondLegs] = at(PARTITIONS, partition);
  return runScenario(smallMirrorOptions({ seed, legs: partition === 0 ? 2 : 3 }), trace, (sim) => {
    sim.isModelDisabled = true;
    sim.start();
    writeAndStop(sim, getStopMode(2));
    const first = runPartition(sim, firstLegs, getStopMode(1));
    const second = runPartition(sim, secondLegs, getStopMode(0));
    checkSplitBrain(sim, first, second);
    runRejoined(sim, first, second);
  });
}

/** Starts with these legs only. How many writes were acknowledged; -1: it was refused. */
function runPartition(sim: Simulation, legs: readonly number[], stopMode: StopMode): Partition {
  const isStarted = sim.tryRestart(sim.disks.map((_, i) => legs.includes(i)));
  return { legs, ackedWrites: isStarted ? writeAndStop(sim, stopMode) : -1 };
}

/**
 * Only one side was told of writes. All are started together, or all but one, and die in the middle of it: then what
 * that side was told of is on every leg that the next start believes.
 */
function runRejoined(sim: Simulation, first: Partition, second: Partition): void {
  const sidesWithWrites = [first, second].filter(({ ackedWrites }) => ackedWrites > 0);
  const [side] = sidesWithWrites;
  const { native } = sim;
  if (side === undefined || sidesWithWrites.length > 1 || native === null) return;
  const readFirstSector = (leg: number): number => at(sim.disks, leg).medium.visible[0] ?? 0;
  const value = readFirstSector(at(side.legs, 0));
  const all = sim.disks.map((_, i) => i);
  const prng = new Prng(sim.options.seed);
  for (let incarnation = 0; incarnation < 4; incarnation += 1) {
    const absentLeg = prng.pick([-1, ...all]);
    if (!sim.tryRestart(all.map((leg) => leg !== absentLeg))) continue;
    sim.advanceBy(prng.below(60));
    sim.crash(false);
    const assembly = native.planAssembly(all);
    // A leg may have the map of the others before it has their superblock: then nobody can tell any more.
    if (assembly.kind === 'refused') return;
    for (const leg of listInSyncDisks(assembly, all)) {
      if (readFirstSector(leg) !== value)
        throw new SimFailure('I11', `leg ${leg} has lost what was told`);
    }
  }
}

function writeAndStop(sim: Simulation, stopMode: StopMode): number {
  const ackedBefore = sim.acknowledgedWrites;
  sim.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.FUA, sector: 0, sectors: 2 });
  if (stopMode === 'clean') {
    sim.runUntilIdle();
    sim.stopCleanly();
  } else {
    sim.advanceBy(stopMode);
    sim.crash(false);
  }
  return sim.acknowledgedWrites - ackedBefore;
}
