/*
 * The command line of the deterministic mirror simulator (`npm run soak -- sim`). See README.md for an
 * overview and `USAGE` for the options.
 *
 * A seed selects one reproducible run from a family of scenarios, called a kind. A mutant is a
 * deliberately injected bug that the simulator must detect.
 */

import { availableParallelism } from 'node:os';
import { parseArgs } from 'node:util';
import { runExhaustive } from './runner/exhaustive.ts';
import { MUTANT_SUITES, runMutants, type MutantSuite } from './mutants/runner.ts';
import { KIND_NAMES, resolveKind, type KindName } from './runner/kinds.ts';
import { runKeptSteps, runMinimize, runSingleSeed, runSeedBatch } from './runner/commands.ts';

const USAGE = `usage: main.js [--kind K] [--seed N] [--count C] [--trace]   run seeds N .. N+C-1
       main.js [--kind K] --hours H [--seed N]       run seeds for H hours (default kind: mix)
       with either: [--jobs J]                       use J processes (default: one per CPU)
       main.js [--kind K] --seed N --minimize        reduce a failing seed to a few steps
       main.js [--kind K] --seed N --keep STEPS      replay the steps that --minimize printed
       main.js --small N [--faults 2]                run every scenario of up to N requests
       main.js [--kind S] --mutants                  check that every injected bug is detected
K: mix, or one of ${KIND_NAMES.join(', ')}
S: a mutant suite: ${Object.keys(MUTANT_SUITES).join(', ')}
The exit code is 1 if something failed.`;

const OPTIONS = {
  kind: { type: 'string' },
  seed: { type: 'string', default: '1' },
  count: { type: 'string', default: '1' },
  hours: { type: 'string' },
  jobs: { type: 'string', default: String(availableParallelism()) },
  trace: { type: 'boolean', default: false },
  minimize: { type: 'boolean', default: false },
  keep: { type: 'string' },
  small: { type: 'string' },
  faults: { type: 'string', default: '1' },
  mutants: { type: 'boolean', default: false },
  help: { type: 'boolean', default: false },
} as const;

/** Returns the value of the option `name` as a non-negative number, or throws. */
function parseNumber(name: string, text: string): number {
  const value = Number(text);
  if (text === '' || !(value >= 0))
    throw new Error(`--${name} ${text}: expected a non-negative number`);
  return value;
}

/** Returns the value of `--kind` if the value is one of `names`, or throws. */
function parseChoice<Name extends string>(names: readonly Name[], kind: string): Name {
  const name = names.find((candidate) => candidate === kind);
  if (name === undefined) throw new Error(`--kind ${kind}: expected one of ${names.join(', ')}`);
  return name;
}

/** Runs the selected command. Returns the number of failures or surviving mutants. */
async function main(): Promise<number> {
  const { values } = parseArgs({ options: OPTIONS });
  const seed = parseNumber('seed', values.seed);
  const count = parseNumber('count', values.count);
  const { hours } = values;
  const kindArg = values.kind ?? (hours === undefined ? 'native' : 'mix');
  if (values.help) {
    console.log(USAGE);
    return 0;
  }
  if (values.mutants)
    return runMutants(parseChoice(Object.keys(MUTANT_SUITES) as MutantSuite[], kindArg));
  if (values.small !== undefined) {
    const maxFaults = parseNumber('faults', values.faults);
    if (maxFaults > 2) throw new Error('--faults: expected 0, 1 or 2');
    return runExhaustive(parseNumber('small', values.small), maxFaults);
  }
  const kind = parseChoice<KindName | 'mix'>(['mix', ...KIND_NAMES], kindArg);
  const seedKind = resolveKind(kind, seed);
  if (values.minimize) return runMinimize(seed, seedKind);
  if (values.keep !== undefined) return runKeptSteps(seed, seedKind, values.keep, values.trace);
  if (count === 1 && hours === undefined) return runSingleSeed(seed, seedKind, values.trace);
  return runSeedBatch({
    kind,
    firstSeed: seed,
    count: hours === undefined ? count : Infinity,
    deadlineMs:
      hours === undefined ? Infinity : Date.now() + parseNumber('hours', hours) * 3_600_000,
    jobs: Math.max(1, parseNumber('jobs', values.jobs)),
  });
}

if ((await main()) > 0) process.exitCode = 1;
