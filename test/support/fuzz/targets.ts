/*
 * The two targets of the NBD fuzzer, the server and the client, and the entry point that runs one
 * seed against either.
 */

import type { FuzzStats } from './finding.ts';
import { fuzzClient } from './client-scenario.ts';
import { fuzzServer } from './server-scenario.ts';

export const FUZZ_TARGETS = ['server', 'client'] as const;
export type FuzzTarget = (typeof FUZZ_TARGETS)[number];

const FUZZERS: Readonly<Record<FuzzTarget, (seed: number, stats: FuzzStats) => void>> = {
  server: fuzzServer,
  client: fuzzClient,
};

/**
 * Runs one seed and returns the exception that it threw, or null if it passed. Every exception
 * counts as a bug.
 */
export function runFuzzSeed(target: FuzzTarget, seed: number, stats: FuzzStats): Error | null {
  try {
    FUZZERS[target](seed, stats);
    return null;
  } catch (error) {
    return error as Error;
  }
}
