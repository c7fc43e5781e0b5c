import { Prng } from '../../../core/base/prng.ts';
import { runApart } from '../scenarios/split-brain.ts';
import { drawClientOptions, drawStuckClientOptions } from '../clients/options.ts';
import { DEPARTURES, runDepartures } from '../scenarios/double-ejection.ts';
import { runFlapping } from '../scenarios/flapping.ts';
import { drawGrowOptions } from '../harness/grow.ts';
import { GROWTHS, runGrowth } from '../scenarios/grow.ts';
import { runLiveCopy } from '../scenarios/live-copy.ts';
import {
  drawCutOptions,
  drawLegOptions,
  drawOnlyLegOptions,
  drawOptions,
  drawRemoteOptions,
  drawSlowOptions,
  drawSumOptions,
  withSums,
  withMetaFaults,
  type SimOptions,
} from '../harness/options.ts';
import { runSeed } from '../scenarios/swarm.ts';
import { runRot } from '../scenarios/corruption.ts';
import { runScrubStory } from '../scenarios/scrub.ts';
import { runSlowCopy } from '../scenarios/slow-resync.ts';
import type { SimResult } from '../harness/scenario.ts';
import { runSyncOutage } from '../scenarios/sync-outage.ts';
import { runTwoHosts } from '../scenarios/two-hosts.ts';
import type { Trace } from '../harness/simulation.ts';

/** What a seed is drawn as. Those of the swarm have options, so that they can be shrunk. */
export interface Kind {
  /** Null: a story of its own. */
  readonly draw: ((seed: number) => SimOptions) | null;
  readonly play: (seed: number, trace?: Trace) => SimResult;
  /** Of so many seeds of a mixed run. */
  readonly share: number;
  /** CI plays the seeds from 1 to this (swarm.test.ts), `npm test` a fiftieth of them. */
  readonly seedsInCi: number;
}

function swarm(share: number, seedsInCi: number, draw: (seed: number) => SimOptions): Kind {
  return { share, seedsInCi, draw, play: (seed, trace = null) => runSeed(draw(seed), trace) };
}

function story(share: number, seedsInCi: number, play: Kind['play']): Kind {
  return { share, seedsInCi, draw: null, play };
}

export const KINDS = {
  core: swarm(9, 1000, (seed) => drawOptions(seed)),
  legs: swarm(2, 250, (seed) => drawLegOptions(seed)),
  disk: swarm(2, 250, (seed) => drawOptions(seed, 'disk')),
  'disk-legs': swarm(1, 100, (seed) => drawLegOptions(seed, 'disk')),
  folder: swarm(2, 50, (seed) => drawOptions(seed, 'folder')),
  'folder-legs': swarm(1, 25, (seed) => drawLegOptions(seed, 'folder')),
  native: swarm(3, 200, (seed) => drawOptions(seed, 'native')),
  'native-legs': swarm(1, 150, (seed) => drawLegOptions(seed, 'native')),
  'native-meta': swarm(2, 50, (seed) => withMetaFaults(drawOptions(seed, 'native'))),
  'native-meta-legs': swarm(1, 15, (seed) => withMetaFaults(drawLegOptions(seed, 'native'))),
  'native-grow': swarm(1, 40, (seed) => drawGrowOptions(seed)),
  'native-sums': swarm(2, 25, drawSumOptions),
  'grow-sums': swarm(1, 10, (seed) =>
    drawGrowOptions(seed, withSums(drawOptions(seed, 'native'), new Prng(seed + 2 ** 46))),
  ),
  remote: swarm(3, 250, (seed) => drawRemoteOptions(seed)),
  'remote-swaps': swarm(1, 150, (seed) => drawRemoteOptions(seed, 'swaps')),
  'remote-renewals': swarm(1, 150, (seed) => drawRemoteOptions(seed, 'renewals')),
  clients: swarm(3, 200, drawClientOptions),
  'stuck-clients': swarm(0, 10, drawStuckClientOptions),
  slow: swarm(1, 10, drawSlowOptions),
  cut: swarm(1, 200, drawCutOptions),
  'only-leg': swarm(0, 10, drawOnlyLegOptions),
  rot: story(3, 30, runRot),
  scrub: story(2, 1000, runScrubStory),
  'two-hosts': story(1, 300, runTwoHosts),
  apart: story(0, 600, runApart),
  growth: story(0, GROWTHS, runGrowth),
  departures: story(0, DEPARTURES, runDepartures),
  flapping: story(0, 1, runFlapping),
  'live-copies': story(0, 300, runLiveCopy),
  'slow-copies': story(0, 4, runSlowCopy),
  'sync-outage': story(0, 100, runSyncOutage),
} as const satisfies Readonly<Record<string, Kind>>;
export type KindName = keyof typeof KINDS;
export const KIND_NAMES = Object.keys(KINDS) as readonly KindName[];

/** What is wrong with the seeds from 1 to `count`, a line each. */
export function failuresOf(play: Kind['play'], count: number): readonly string[] {
  const failures: string[] = [];
  for (let seed = 1; seed <= count; seed += 1) {
    const { failure } = play(seed);
    if (failure !== null) failures.push(`seed ${seed}: ${failure.message}`);
  }
  return failures;
}

const MIX: readonly KindName[] = KIND_NAMES.flatMap((name) =>
  new Array<KindName>(KINDS[name].share).fill(name),
);

/** Of a mixed run each seed has a kind by its number alone. */
export function kindOf(kind: KindName | 'mix', seed: number): KindName {
  if (kind !== 'mix') return kind;
  // 7 and the number of shares, 44, have no divisor in common: neighbours are of different kinds.
  return MIX[(seed * 7) % MIX.length] ?? 'core';
}
