// The judge is judged: every planted bug must be found, by whom and how soon is the table.
import { drawClientOptions } from '../clients/options.ts';
import { LEG_MUTANTS } from './membership.ts';
import { MUTANTS } from './core.ts';
import { DISK_MUTANTS } from './disk-log.ts';
import { FOLDER_MUTANTS } from './external-bitmap.ts';
import { CLIENT_MUTANTS } from './clients.ts';
import { NATIVE_MUTANTS } from './native.ts';
import { FAULT_MUTANTS } from './faults.ts';
import { RECOVERY_MUTANTS } from './resync.ts';
import { REMOTE_MUTANTS } from './remote.ts';
import { SUM_MUTANTS } from './checksums.ts';
import { TWO_HOST_MUTANTS } from './two-hosts.ts';
import {
  drawOptions,
  drawSumOptions,
  withMetaFaults,
  type SimLog,
  type SimOptions,
} from '../harness/options.ts';
import { uproot, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';
import type { SimResult } from '../harness/scenario.ts';

/** Seeds a planted bug may hide for. */
const MUTANT_SEEDS = 2500;

/** Bugs of a log, and with it of what all logs share; and of what serves clients. */
export type HuntName = SimLog | 'clients' | 'sums' | 'two-hosts';

/** Which bugs are planted. */
export const HUNTS: Readonly<Record<HuntName, readonly Mutant[]>> = {
  clients: CLIENT_MUTANTS,
  core: [...MUTANTS, ...LEG_MUTANTS, ...RECOVERY_MUTANTS, ...REMOTE_MUTANTS, ...FAULT_MUTANTS],
  disk: DISK_MUTANTS,
  folder: FOLDER_MUTANTS,
  native: NATIVE_MUTANTS,
  sums: SUM_MUTANTS,
  'two-hosts': TWO_HOST_MUTANTS,
};

/** Returns how many survived. */
export function playMutants(log: HuntName): number {
  let survived = 0;
  console.log('| planted bug | found by | seed |\n|---|---|---|');
  for (const mutant of HUNTS[log]) {
    const found = hunt(mutant, log);
    if (found === null) survived += 1;
    console.log(`| ${mutant.bug} | ${found ?? 'SURVIVED | -'} |`);
  }
  return survived;
}

/** What has found it before comes first. */
function hunt(mutant: Mutant, log: HuntName): string | null {
  let found = trySeed(mutant, log, mutant.foundBy);
  for (let seed = 1; found === null && seed <= MUTANT_SEEDS; seed += 1) {
    found = trySeed(mutant, log, seed);
  }
  return found;
}

/** A seed that fails anyway has not found this bug. */
function trySeed(mutant: Mutant, log: HuntName, seed: number): string | null {
  const play = mutant.play ?? ((each: number): SimResult => runSeed(drawForHunt(each, log)));
  mutant.plant();
  const { failure } = play(seed);
  uproot();
  if (failure === null || play(seed).failure !== null) return null;
  return `${failure.checker} | ${seed}`;
}

/** Bugs of the native log are hunted in every other seed with faults in the metadata. */
function drawForHunt(seed: number, log: HuntName): SimOptions {
  if (log === 'clients') return drawClientOptions(seed);
  if (log === 'sums') return drawSumOptions(seed);
  const options = drawOptions(seed, log === 'two-hosts' ? 'native' : log);
  return log === 'native' && seed % 2 === 0 ? withMetaFaults(options) : options;
}
