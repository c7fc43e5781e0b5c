import type { FuzzStats } from './finding.ts';
import { fuzzClient } from './client-scenario.ts';
import { fuzzServer } from './server-scenario.ts';

export const FUZZ_TARGETS = ['server', 'client'] as const;
export type FuzzTarget = (typeof FUZZ_TARGETS)[number];

const FUZZERS: Readonly<Record<FuzzTarget, (seed: number, stats: FuzzStats) => void>> = {
  server: fuzzServer,
  client: fuzzClient,
};

/** What a seed's story found; null: nothing. Any exception is a finding. */
export function runFuzzSeed(target: FuzzTarget, seed: number, stats: FuzzStats): Error | null {
  try {
    FUZZERS[target](seed, stats);
    return null;
  } catch (error) {
    return error as Error;
  }
}
