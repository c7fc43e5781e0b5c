/*
 * Lists the kinds of scenarios that the simulator can run (`--kind`).
 *
 * A swarm kind derives options such as the workload and the fault rates from the seed, and passes
 * them to the generic random scenario, `runSwarm`. A scripted kind has its own scenario code.
 *
 * Several kinds are named after the place of the write-intent bitmap: memory (`core`), the
 * mirror state file (`external`), or the legs (`native`). The suffix `-legs`
 * adds leg changes, `-meta` adds metadata faults, and `-sums` adds data checksums. `cut` truncates
 * legs, `rot` corrupts data, `apart` provokes a split brain, and `departures` ejects two legs in
 * quick succession.
 */

import { Prng } from '../../support/util/prng.ts';
import { runSplitBrain } from '../scenarios/split-brain.ts';
import { genClientOptions, genStalledClientOptions } from '../clients/options.ts';
import { DOUBLE_EJECTION_CASES, runDoubleEjection } from '../scenarios/double-ejection.ts';
import { runDegradedCrash } from '../scenarios/degraded-crash.ts';
import { runDirtyAreas } from '../scenarios/dirty-areas.ts';
import {
  runDroppedWrites,
  runFaultyCrossCheck,
  runForeignData,
  runUnlistedConflict,
} from '../scenarios/dropped-writes.ts';
import { runLostZeros } from '../scenarios/lost-zeros.ts';
import { genGrowOptions } from '../harness/grow.ts';
import { runDegradedGrow } from '../scenarios/degraded-grow.ts';
import { GROW_CASES, runGrow } from '../scenarios/grow.ts';
import { runLateErrors, runPausedRebuild } from '../scenarios/hard-disks.ts';
import { runShrink } from '../scenarios/shrink.ts';
import { runLastCopy } from '../scenarios/last-copy.ts';
import {
  runForgedClose,
  runLastLegOutage,
  runServerRestart,
} from '../scenarios/last-leg-outage.ts';
import { runDoubleCrash } from '../scenarios/double-crash.ts';
import { runInterruptedStarts } from '../scenarios/interrupted-starts.ts';
import { runLateLeg } from '../scenarios/late-leg.ts';
import { runLiveCopy } from '../scenarios/live-copy.ts';
import {
  genTruncationOptions,
  genLegChangeOptions,
  genThinOptions,
  genSingleLegOptions,
  genOptions,
  genRelayOptions,
  genRemoteOptions,
  genSlowLegOptions,
  genChecksumOptions,
  genLiveChangeOptions,
  withChecksums,
  withLazyZeroing,
  withMetadataFaults,
  type SimOptions,
} from '../harness/options.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { runChecksumCoverage } from '../scenarios/checksum-coverage.ts';
import { runBadBlocks } from '../scenarios/bad-blocks.ts';
import { runCorruption } from '../scenarios/corruption.ts';
import { runScrub } from '../scenarios/scrub.ts';
import { runSlowResync } from '../scenarios/slow-resync.ts';
import { runStalledChecksums } from '../scenarios/stalled-checksums.ts';
import type { SimResult } from '../harness/scenario.ts';
import { runSyncOutage } from '../scenarios/sync-outage.ts';
import { runOutdating, runTwoHosts, runUnmarkedShutdown } from '../scenarios/two-hosts.ts';
import { runSnapshotCorruption, runSnapshotDamage } from '../snapshots/corruption.ts';
import {
  runSnapshotBursts,
  runSnapshotHolds,
  runSnapshots,
  runSnapshotWindows,
} from '../snapshots/scenario.ts';
import { runHonestCrashes, runLostDirtyBit, runLostTail } from '../scenarios/whole-leg.ts';
import type { Trace } from '../harness/simulation.ts';
import {
  runFlushAcrossPromotion,
  runFlushDuringPromotion,
  runReAddDuringCopy,
} from '../scenarios/resync-races.ts';

/** A family of scenarios, from which a seed selects one. Only swarm kinds can be minimized. */
export interface ScenarioKind {
  /** The function that generates the options for a seed, or null if the kind is scripted. */
  readonly genOptions: ((seed: number) => SimOptions) | null;
  readonly run: (seed: number, trace?: Trace) => SimResult;
  /** The relative frequency of this kind in `--kind mix`. 0 excludes the kind. */
  readonly weight: number;
  /**
   * `npm run soak -- long` runs the seeds from 1 to this number. CI runs a sample of them
   * (swarm.test.ts), and `npm test` runs the first fiftieth.
   */
  readonly seeds: number;
}

function swarmKind(
  weight: number,
  seeds: number,
  genOptions: (seed: number) => SimOptions,
): ScenarioKind {
  return {
    weight,
    seeds,
    genOptions,
    run: (seed, trace = null) => runSwarm(genOptions(seed), trace),
  };
}

function scriptedKind(weight: number, seeds: number, run: ScenarioKind['run']): ScenarioKind {
  return { weight, seeds, genOptions: null, run };
}

export const SCENARIO_KINDS = {
  native: swarmKind(14, 1000, genOptions),
  'native-legs': swarmKind(4, 250, genLegChangeOptions),
  'native-meta': swarmKind(2, 50, (seed) => withMetadataFaults(genOptions(seed))),
  'native-meta-legs': swarmKind(1, 15, (seed) => withMetadataFaults(genLegChangeOptions(seed))),
  thin: swarmKind(1, 30, genThinOptions),
  unzeroed: swarmKind(2, 200, (seed) => withLazyZeroing(genOptions(seed))),
  'unzeroed-legs': swarmKind(2, 200, (seed) => withLazyZeroing(genLegChangeOptions(seed))),
  'unzeroed-sums': swarmKind(1, 15, (seed) => withLazyZeroing(genChecksumOptions(seed))),
  'unzeroed-grow': swarmKind(0, 20, (seed) =>
    genGrowOptions(seed, withLazyZeroing(genOptions(seed))),
  ),
  'unzeroed-remote': swarmKind(0, 20, (seed) => withLazyZeroing(genRemoteOptions(seed))),
  'native-grow': swarmKind(1, 40, (seed) => genGrowOptions(seed)),
  'native-sums': swarmKind(2, 25, genChecksumOptions),
  'grow-sums': swarmKind(1, 10, (seed) =>
    genGrowOptions(seed, {
      ...withChecksums(genOptions(seed), new Prng(seed + 2 ** 46)),
      hasPlainLegs: seed % 3 !== 0,
    }),
  ),
  'live-options': swarmKind(0, 20, genLiveChangeOptions),
  remote: swarmKind(3, 250, (seed) => genRemoteOptions(seed)),
  'remote-swaps': swarmKind(1, 150, (seed) => genRemoteOptions(seed, 'swaps')),
  'remote-renewals': swarmKind(1, 150, (seed) => genRemoteOptions(seed, 'renewals')),
  'remote-relay': swarmKind(1, 40, genRelayOptions),
  clients: swarmKind(3, 200, genClientOptions),
  'stuck-clients': swarmKind(0, 10, genStalledClientOptions),
  slow: swarmKind(1, 10, genSlowLegOptions),
  cut: swarmKind(1, 200, genTruncationOptions),
  'only-leg': swarmKind(0, 10, genSingleLegOptions),
  'sums-coverage': scriptedKind(2, 20, runChecksumCoverage),
  'stalled-sums': scriptedKind(0, 250, runStalledChecksums),
  'dropped-writes': scriptedKind(1, 500, runDroppedWrites),
  'faulty-cross-check': scriptedKind(0, 20, runFaultyCrossCheck),
  'unlisted-conflict': scriptedKind(0, 20, runUnlistedConflict),
  'lost-zeros': scriptedKind(0, 6, runLostZeros),
  'foreign-data': scriptedKind(0, 200, runForeignData),
  rot: scriptedKind(3, 30, runCorruption),
  'bad-blocks': scriptedKind(0, 100, runBadBlocks),
  scrub: scriptedKind(2, 1000, runScrub),
  'two-hosts': scriptedKind(1, 300, runTwoHosts),
  snapshots: scriptedKind(2, 60, runSnapshots),
  'snapshot-rot': scriptedKind(0, 60, runSnapshotCorruption),
  'snapshot-damage': scriptedKind(0, 40, runSnapshotDamage),
  'degraded-crash': scriptedKind(0, 10, runDegradedCrash),
  'snapshot-holds': scriptedKind(0, 20, runSnapshotHolds),
  'snapshot-bursts': scriptedKind(0, 20, runSnapshotBursts),
  'snapshot-unzeroed': scriptedKind(0, 20, (seed, trace) => runSnapshots(seed, trace, 'unzeroed')),
  'snapshot-windows': scriptedKind(0, 20, runSnapshotWindows),
  'lost-tail': scriptedKind(1, 200, runLostTail),
  'lost-dirty-bit': scriptedKind(0, 100, runLostDirtyBit),
  'honest-crashes': scriptedKind(0, 300, runHonestCrashes),
  apart: scriptedKind(0, 600, runSplitBrain),
  growth: scriptedKind(0, GROW_CASES, runGrow),
  'degraded-growth': scriptedKind(0, 20, runDegradedGrow),
  shrink: scriptedKind(0, 100, runShrink),
  departures: scriptedKind(0, DOUBLE_EJECTION_CASES, runDoubleEjection),
  'dirty-areas': scriptedKind(0, 50, runDirtyAreas),
  'double-crash': scriptedKind(0, 500, runDoubleCrash),
  'interrupted-starts': scriptedKind(0, 300, runInterruptedStarts),
  'promotion-flush': scriptedKind(0, 50, runFlushDuringPromotion),
  'promotion-hung-flush': scriptedKind(0, 50, runFlushAcrossPromotion),
  're-add-copy': scriptedKind(0, 20, runReAddDuringCopy),
  'late-leg': scriptedKind(0, 50, runLateLeg),
  'late-errors': scriptedKind(1, 450, runLateErrors),
  'paused-rebuild': scriptedKind(1, 100, runPausedRebuild),
  'last-copy': scriptedKind(0, 100, runLastCopy),
  'last-leg-outage': scriptedKind(0, 50, runLastLegOutage),
  outdating: scriptedKind(0, 100, runOutdating),
  'unmarked-shutdown': scriptedKind(0, 100, runUnmarkedShutdown),
  'server-restart': scriptedKind(0, 50, runServerRestart),
  'forged-close': scriptedKind(0, 20, runForgedClose),
  'live-copies': scriptedKind(0, 300, runLiveCopy),
  'slow-copies': scriptedKind(0, 4, runSlowResync),
  'sync-outage': scriptedKind(0, 100, runSyncOutage),
} as const satisfies Readonly<Record<string, ScenarioKind>>;
export type KindName = keyof typeof SCENARIO_KINDS;
export const KIND_NAMES = Object.keys(SCENARIO_KINDS) as readonly KindName[];

/** Runs the selected seeds from 1 to `count`, and returns one message for each seed that fails. */
export function collectFailures(
  run: ScenarioKind['run'],
  count: number,
  isSelected: (seed: number) => boolean = () => true,
): readonly string[] {
  const failures: string[] = [];
  for (let seed = 1; seed <= count; seed += 1) {
    if (!isSelected(seed)) continue;
    const { failure } = run(seed);
    if (failure !== null) failures.push(`seed ${seed}: ${failure.message}`);
  }
  return failures;
}

const WEIGHTED_KINDS: readonly KindName[] = KIND_NAMES.flatMap((name) =>
  new Array<KindName>(SCENARIO_KINDS[name].weight).fill(name),
);

/**
 * Returns the kind with which to run a seed. Any `kind` other than `mix` is returned unchanged. For
 * `mix`, the seed selects a kind according to the weights.
 */
export function resolveKind(kind: KindName | 'mix', seed: number): KindName {
  if (kind !== 'mix') return kind;
  // The stride of 7 spreads consecutive seeds over different kinds. The stride must be coprime to
  // the sum of the weights (52), or some entries would never be selected.
  return WEIGHTED_KINDS[(seed * 7) % WEIGHTED_KINDS.length] ?? 'native';
}
