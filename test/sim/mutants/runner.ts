// Tests the simulator itself. Injects each mutant (a deliberate bug, see inject.ts) in turn and
// searches for a killing seed, which is a seed that fails with the bug and passes without it. A
// mutant without a killing seed has survived, and shows a gap in the scenarios or checkers.
import { genClientOptions } from '../clients/options.ts';
import { LEG_MUTANTS } from './membership.ts';
import { CORE_MUTANTS } from './core.ts';
import { BITMAP_WRITE_MUTANTS } from './bitmap-writes.ts';
import { WHOLE_LEG_MUTANTS } from './whole-leg.ts';
import { ZEROING_MUTANTS } from './zeroing.ts';
import { CLIENT_MUTANTS } from './clients.ts';
import { METADATA_MUTANTS } from './metadata.ts';
import { FAULT_MUTANTS } from './faults.ts';
import { HARD_DISK_MUTANTS } from './hard-disks.ts';
import { RESYNC_MUTANTS } from './resync.ts';
import { REMOTE_MUTANTS } from './remote.ts';
import { CHECKSUM_MUTANTS } from './checksums.ts';
import { SNAPSHOT_MUTANTS } from './snapshots.ts';
import { TWO_HOST_MUTANTS } from './two-hosts.ts';
import {
  genOptions,
  genChecksumOptions,
  withMetadataFaults,
  type SimOptions,
} from '../harness/options.ts';
import { isInconclusive, restorePatches, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import type { SimResult } from '../harness/scenario.ts';

/** Number of seeds to try before a mutant counts as having survived. */
const MAX_SEEDS_PER_MUTANT = 2500;

/**
 * A group of mutants with a common default scenario. The suites cover the data path (`core`), the
 * superblocks and bitmaps (`native`), the NBD server (`clients`), checksums (`sums`), the snapshot
 * layer and two-host operation.
 */
export type MutantSuite = 'core' | 'native' | 'clients' | 'sums' | 'snapshots' | 'two-hosts';

/** The mutants of each suite. */
export const MUTANT_SUITES: Readonly<Record<MutantSuite, readonly Mutant[]>> = {
  clients: CLIENT_MUTANTS,
  core: [
    ...CORE_MUTANTS,
    ...LEG_MUTANTS,
    ...RESYNC_MUTANTS,
    ...REMOTE_MUTANTS,
    ...FAULT_MUTANTS,
    ...HARD_DISK_MUTANTS,
  ],
  native: [...METADATA_MUTANTS, ...BITMAP_WRITE_MUTANTS, ...WHOLE_LEG_MUTANTS, ...ZEROING_MUTANTS],
  snapshots: SNAPSHOT_MUTANTS,
  sums: CHECKSUM_MUTANTS,
  'two-hosts': TWO_HOST_MUTANTS,
};

/**
 * Runs a suite and prints a Markdown table of the checker and the seed that detected each mutant.
 * Returns the number of mutants that survived.
 */
export function runMutants(suite: MutantSuite): number {
  let survived = 0;
  console.log('| injected bug | detected by | seed |\n|---|---|---|');
  for (const mutant of MUTANT_SUITES[suite]) {
    const detection = findKillingSeed(mutant, suite);
    if (detection === null) survived += 1;
    console.log(`| ${mutant.bug} | ${detection ?? 'SURVIVED | -'} |`);
  }
  return survived;
}

/**
 * Returns the table cells "CHECKER | SEED" for a seed that detects the mutant, or null if the
 * mutant survives. Tries `mutant.killingSeed` first, and then the seeds from 1 to
 * `MAX_SEEDS_PER_MUTANT`.
 */
function findKillingSeed(mutant: Mutant, suite: MutantSuite): string | null {
  let detection = trySeed(mutant, suite, mutant.killingSeed);
  for (let seed = 1; detection === null && seed <= MAX_SEEDS_PER_MUTANT; seed += 1) {
    detection = trySeed(mutant, suite, seed);
  }
  return detection;
}

/**
 * Runs the seed with the mutant injected and, if that run fails, again without the mutant. Returns
 * the table cells "CHECKER | SEED" if only the first run fails, and null otherwise. A `TypeError`
 * or an `InjectionError` does not count as a failure, because it indicates that the mutant itself
 * did not work.
 */
export function trySeed(mutant: Mutant, suite: MutantSuite, seed: number): string | null {
  const run =
    mutant.run ?? ((candidate: number): SimResult => runSwarm(genSuiteOptions(candidate, suite)));
  mutant.inject();
  const { failure } = run(seed);
  restorePatches();
  if (failure === null || isInconclusive(failure.cause) || run(seed).failure !== null) return null;
  return `${failure.checker} | ${seed}`;
}

/**
 * Returns the options of the suite's default scenario. In the `native` suite,
 * even-numbered seeds also inject metadata faults.
 */
function genSuiteOptions(seed: number, suite: MutantSuite): SimOptions {
  if (suite === 'clients') return genClientOptions(seed);
  if (suite === 'sums') return genChecksumOptions(seed);
  const options = genOptions(seed);
  return suite === 'native' && seed % 2 === 0 ? withMetadataFaults(options) : options;
}
