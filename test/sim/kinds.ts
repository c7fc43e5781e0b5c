import { Prng } from '../../core/base/prng.ts';
import { runApart } from './apart.ts';
import { drawClientOptions, drawStuckClientOptions } from './clients/options.ts';
import { runDepartures } from './departures.ts';
import { runFlapping } from './flapping.ts';
import { drawGrowOptions } from './growth.ts';
import { runGrowth } from './growth-story.ts';
import { runLiveCopy } from './live-copy.ts';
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
} from './options.ts';
import { runSeed } from './run.ts';
import { runRot } from './rot.ts';
import { runScrubStory } from './scrub-story.ts';
import { runSlowCopy } from './slow-copies.ts';
import type { SimResult } from './story.ts';
import { runTwoHosts } from './two-hosts.ts';
import type { Trace } from './world.ts';

/** What a seed is drawn as. Those of the swarm have options, so that they can be shrunk. */
export interface Kind {
  /** Null: a story of its own. */
  readonly draw: ((seed: number) => SimOptions) | null;
  readonly play: (seed: number, trace?: Trace) => SimResult;
  /** Of so many seeds of a mixed run. */
  readonly share: number;
}

function swarm(share: number, draw: (seed: number) => SimOptions): Kind {
  return { share, draw, play: (seed, trace = null) => runSeed(draw(seed), trace) };
}

function story(share: number, play: Kind['play']): Kind {
  return { share, draw: null, play };
}

export const KINDS = {
  core: swarm(9, (seed) => drawOptions(seed)),
  legs: swarm(2, (seed) => drawLegOptions(seed)),
  disk: swarm(2, (seed) => drawOptions(seed, 'disk')),
  'disk-legs': swarm(1, (seed) => drawLegOptions(seed, 'disk')),
  folder: swarm(2, (seed) => drawOptions(seed, 'folder')),
  'folder-legs': swarm(1, (seed) => drawLegOptions(seed, 'folder')),
  native: swarm(3, (seed) => drawOptions(seed, 'native')),
  'native-legs': swarm(1, (seed) => drawLegOptions(seed, 'native')),
  'native-meta': swarm(2, (seed) => withMetaFaults(drawOptions(seed, 'native'))),
  'native-meta-legs': swarm(1, (seed) => withMetaFaults(drawLegOptions(seed, 'native'))),
  'native-grow': swarm(1, (seed) => drawGrowOptions(seed)),
  'native-sums': swarm(2, drawSumOptions),
  'grow-sums': swarm(1, (seed) =>
    drawGrowOptions(seed, withSums(drawOptions(seed, 'native'), new Prng(seed + 2 ** 46))),
  ),
  remote: swarm(3, (seed) => drawRemoteOptions(seed)),
  'remote-swaps': swarm(1, (seed) => drawRemoteOptions(seed, 'swaps')),
  'remote-renewals': swarm(1, (seed) => drawRemoteOptions(seed, 'renewals')),
  clients: swarm(3, drawClientOptions),
  'stuck-clients': swarm(0, drawStuckClientOptions),
  slow: swarm(1, drawSlowOptions),
  cut: swarm(1, drawCutOptions),
  'only-leg': swarm(0, drawOnlyLegOptions),
  rot: story(3, runRot),
  scrub: story(2, runScrubStory),
  'two-hosts': story(1, runTwoHosts),
  apart: story(0, runApart),
  growth: story(0, runGrowth),
  departures: story(0, runDepartures),
  flapping: story(0, runFlapping),
  'live-copies': story(0, runLiveCopy),
  'slow-copies': story(0, runSlowCopy),
} as const satisfies Readonly<Record<string, Kind>>;
export type KindName = keyof typeof KINDS;
export const KIND_NAMES = Object.keys(KINDS) as readonly KindName[];

const MIX: readonly KindName[] = KIND_NAMES.flatMap((name) =>
  new Array<KindName>(KINDS[name].share).fill(name),
);

/** Of a mixed run each seed has a kind by its number alone. */
export function kindOf(kind: KindName | 'mix', seed: number): KindName {
  if (kind !== 'mix') return kind;
  // 7 and the number of shares, 44, have no divisor in common: neighbours are of different kinds.
  return MIX[(seed * 7) % MIX.length] ?? 'core';
}
