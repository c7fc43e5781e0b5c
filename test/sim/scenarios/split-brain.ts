// A simulator scenario for invariant I11: a split brain is never merged automatically.
//
// The mirror runs once with all legs and then once with each of two disjoint groups of legs
// (partitions). Each run submits one write. The scenario then checks what an assembly of all legs
// decides. Reads are not checked, because the reference model cannot represent two histories.
//
// "Assembly" is the startup step that reads the legs' superblocks and either selects the in-sync
// legs or refuses to start. An "incarnation" is one run of the daemon.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { checkSplitBrain, type Partition } from '../checkers/i11-split-brain.ts';
import { Prng } from '../../support/util/prng.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { listInSyncDisks } from '../devices/formatted-legs.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

/** How a run of the daemon ends: with a clean stop, or with a kill after this many events. */
type StopMode = 'clean' | number;

const STOP_MODES: readonly StopMode[] = ['clean', 0, 1, 2, 3, 5, 8, 12, 18, 26, 40, 60];
/**
 * The pairs of partitions, in starting order. The first entry is for a two-leg mirror and the
 * others for three legs.
 */
const PARTITIONS: readonly (readonly [number[], number[]])[] = [
  [[0], [1]],
  [[0], [1]],
  [[0], [1, 2]],
  [[1, 2], [0]],
];
/** The number of combinations of a partition pair with the stop modes of the three runs. */
const SCENARIO_COUNT = PARTITIONS.length * STOP_MODES.length ** 3;

/**
 * Runs one combination. The seed is multiplied by 37, which is coprime to `SCENARIO_COUNT`, so that
 * consecutive seeds differ widely and still cover every combination.
 */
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

/**
 * Runs the daemon on these legs only, submits one write, and ends the run according to `stopMode`.
 * `ackedWrites` in the result is -1 if assembly was refused.
 */
function runPartition(sim: Simulation, legs: readonly number[], stopMode: StopMode): Partition {
  const isStarted = sim.tryRestart(sim.disks.map((_, i) => legs.includes(i)));
  return { legs, ackedWrites: isStarted ? writeAndStop(sim, stopMode) : -1 };
}

/**
 * If exactly one partition acknowledged a write, checks that this write survives when the
 * partitions are rejoined. Up to four times, starts all legs or all but one and kills the daemon
 * early. Every leg that the next assembly would consider in sync must then hold the write. Ends
 * without a failure if that assembly would be refused.
 */
function runRejoined(sim: Simulation, first: Partition, second: Partition): void {
  const sidesWithWrites = [first, second].filter(({ ackedWrites }) => ackedWrites > 0);
  const [side] = sidesWithWrites;
  const { native } = sim;
  if (side === undefined || sidesWithWrites.length > 1) return;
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
    // Accept a refusal to assemble. The daemon may have been killed after a leg's bitmap was
    // updated with the other partition's bits but before the leg's superblock was updated, and
    // assembly can then no longer rule out a split brain.
    if (assembly.kind === 'refused') return;
    for (const leg of listInSyncDisks(assembly, all)) {
      if (readFirstSector(leg) !== value)
        throw new SimFailure('I11', `leg ${leg} has lost an acknowledged write`);
    }
  }
}

/**
 * Submits one FUA write, stops the daemon, and returns the number of acknowledged writes (0 or 1).
 */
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
