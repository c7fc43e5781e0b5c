// The judge is judged: every planted bug must be found, by whom and how soon is the table.
import { genClientOptions } from '../clients/options.ts';
import { LEG_MUTANTS } from './membership.ts';
import { CORE_MUTANTS } from './core.ts';
import { DISK_MUTANTS } from './disk-log.ts';
import { EXTERNAL_BITMAP_MUTANTS } from './external-bitmap.ts';
import { CLIENT_MUTANTS } from './clients.ts';
import { NATIVE_MUTANTS } from './native.ts';
import { FAULT_MUTANTS } from './faults.ts';
import { RESYNC_MUTANTS } from './resync.ts';
import { REMOTE_MUTANTS } from './remote.ts';
import { CHECKSUM_MUTANTS } from './checksums.ts';
import { TWO_HOST_MUTANTS } from './two-hosts.ts';
import {
  genOptions,
  genChecksumOptions,
  withMetadataFaults,
  type LogType,
  type SimOptions,
} from '../harness/options.ts';
import { assertMutantIntact, restorePatches, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import type { SimResult } from '../harness/scenario.ts';

/** Seeds a planted bug may hide for. */
const MAX_SEEDS_PER_MUTANT = 2500;

/** Bugs of a log, and with it of what all logs share; and of what serves clients. */
export type MutantSuite = LogType | 'clients' | 'sums' | 'two-hosts';

/** Which bugs are planted. */
export const MUTANT_SUITES: Readonly<Record<MutantSuite, readonly Mutant[]>> = {
  clients: CLIENT_MUTANTS,
  core: [...CORE_MUTANTS, ...LEG_MUTANTS, ...RESYNC_MUTANTS, ...REMOTE_MUTANTS, ...FAULT_MUTANTS],
  disk: DISK_MUTANTS,
  folder: EXTERNAL_BITMAP_MUTANTS,
  native: NATIVE_MUTANTS,
  sums: CHECKSUM_MUTANTS,
  'two-hosts': TWO_HOST_MUTANTS,
};

/** Returns how many survived. */
export function runMutants(suite: MutantSuite): number {
  let survived = 0;
  console.log('| planted bug | found by | seed |\n|---|---|---|');
  for (const mutant of MUTANT_SUITES[suite]) {
    const detection = findKillingSeed(mutant, suite);
    if (detection === null) survived += 1;
    console.log(`| ${mutant.bug} | ${detection ?? 'SURVIVED | -'} |`);
  }
  return survived;
}

/** What has found it before comes first. */
export function findKillingSeed(mutant: Mutant, suite: MutantSuite): string | null {
  let detection = trySeed(mutant, suite, mutant.killingSeed);
  for (let seed = 1; detection === null && seed <= MAX_SEEDS_PER_MUTANT; seed += 1) {
    detection = trySeed(mutant, suite, seed);
  }
  return detection;
}

/** A seed that fails anyway has not found this bug. */
function trySeed(mutant: Mutant, suite: MutantSuite, seed: number): string | null {
  const run =
    mutant.run ?? ((candidate: number): SimResult => runSwarm(genSuiteOptions(candidate, suite)));
  mutant.inject();
  const { failure } = run(seed);
  restorePatches();
  assertMutantIntact(mutant.bug, failure?.cause);
  if (failure === null || run(seed).failure !== null) return null;
  return `${failure.checker} | ${seed}`;
}

/** Bugs of the native log are hunted in every other seed with faults in the metadata. */
function genSuiteOptions(seed: number, suite: MutantSuite): SimOptions {
  if (suite === 'clients') return genClientOptions(seed);
  if (suite === 'sums') return genChecksumOptions(seed);
  const options = genOptions(seed, suite === 'two-hosts' ? 'native' : suite);
  return suite === 'native' && seed % 2 === 0 ? withMetadataFaults(options) : options;
}
