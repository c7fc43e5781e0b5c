// Implements `npm run soak`, which runs what CI leaves out: slow suites, long forms and fresh seeds.
import { spawnSync } from 'node:child_process';
import { randomInt } from 'node:crypto';
import { existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { parseArgs } from 'node:util';

import { ensureRequirements, REQUIREMENTS } from '../requirements.ts';
import { ROOT } from '../root.ts';
import { SYSTEM_SUITES } from '../suites.ts';
import { runWithinBudget, sortByLastPass, type Passes } from './schedule.ts';

const PASSES_FILE = join(ROOT, 'var/soak.json');
const SEED = process.env['DMIOD_TEST_SEED'] ?? String(randomInt(1e9));

/** The arguments of Node.js: a program, and the options that it gets unless the user gives any. */
type Command = readonly [program: string, defaults?: string];
const CLUSTER = 'dist/test/system/cluster/main.js';
const SUITES: Readonly<Record<string, Command>> = {
  model: ['dist/test/model/main.js', '--minutes 10'],
  sim: ['dist/test/sim/main.js', `--hours 0.1 --seed ${SEED}`],
  fuzz: ['dist/test/support/fuzz/main.js', `--bytes 24M --seed ${SEED}`],
  long: ['scripts/test.js --suite long', '--findRelatedTests dist/test/support/long-run.js'],
  // Only programs.ts applies the choice of the engine, so other files would merely repeat CI.
  'node-engine': [
    'scripts/test.js --suite node-engine',
    '--findRelatedTests dist/test/support/process/programs.js',
  ],
  ...Object.fromEntries(SYSTEM_SUITES.map((name) => [name, [`scripts/test.js --suite ${name}`]])),
  'clients-testing': ['scripts/test.js --suite clients'],
  'cluster-faults': [CLUSTER, `--rounds 20 --seed ${SEED}`],
};

/** The suites that run in a new root of a Debian release, because they test that release's programs. */
const DEBIAN_RELEASES: Readonly<Record<string, string>> = {
  clients: 'trixie',
  'clients-testing': 'testing',
  qemu: 'trixie',
};

function exitWithUsage(): never {
  console.error(`usage: npm run soak -- [--minutes 30] [--skip NAME]... [--list]
       npm run soak -- NAME [ARGUMENT...]
NAME: ${Object.keys(SUITES).join(', ')}`);
  process.exit(2);
}

function readPasses(): Passes {
  return existsSync(PASSES_FILE) ? (JSON.parse(readFileSync(PASSES_FILE, 'utf8')) as Passes) : {};
}

/**
 * Runs a suite. Without `args`, the run is complete: a skipped test fails it, and a pass is recorded.
 */
function runSuite(name: string, args: readonly string[] = []) {
  const [program, defaults] = SUITES[name] ?? exitWithUsage();
  const isComplete = args.length === 0;
  const argv = [...program.split(' '), ...(isComplete ? (defaults?.split(' ') ?? []) : args)];
  const release = DEBIAN_RELEASES[name];
  const [command, commandArgs] =
    release === undefined
      ? [process.execPath, argv]
      : ['.ci/in-debian', [release, 'node', ...argv]];
  const env = {
    DMIOD_TEST_LONG: '1',
    DMIOD_TEST_SEED: SEED,
    ...(isComplete ? { DMIOD_TEST_NO_SKIPS: '1' } : {}),
  };
  console.error(`soak: ${name} (DMIOD_TEST_SEED=${SEED}): ${command} ${commandArgs.join(' ')}`);
  const git = spawnSync('git', ['describe', '--always', '--dirty'], {
    cwd: ROOT,
    encoding: 'utf8',
  });
  const startMs = performance.now();
  const options = { cwd: ROOT, env: { ...process.env, ...env }, stdio: 'inherit' } as const;
  // The other suites check their own requirements.
  const isReady = name !== 'model' || ensureRequirements(REQUIREMENTS);
  const hasPassed = isReady && spawnSync(command, commandArgs, options).status === 0;
  const minutes = Math.round((performance.now() - startMs) / 6000) / 10;
  if (hasPassed && isComplete) {
    const commit = git.status === 0 ? git.stdout.trim() : 'an unknown commit';
    const passes = { ...readPasses(), [name]: { time: new Date().toISOString(), commit, minutes } };
    mkdirSync(dirname(PASSES_FILE), { recursive: true });
    writeFileSync(PASSES_FILE, JSON.stringify(passes, null, 2));
  }
  return { hasPassed, minutes };
}

function parseOptions() {
  try {
    return parseArgs({
      options: {
        minutes: { type: 'string', default: '30' },
        skip: { type: 'string', multiple: true, default: [] },
        list: { type: 'boolean', default: false },
      },
    }).values;
  } catch {
    return exitWithUsage();
  }
}

/** Returns false if a suite failed. */
function main(): boolean {
  const [first = '', ...args] = process.argv.slice(2);
  if (Object.hasOwn(SUITES, first)) return runSuite(first, args).hasPassed;

  const { minutes, skip, list } = parseOptions();
  if (!(Number(minutes) > 0) || skip.some((name) => !Object.hasOwn(SUITES, name))) exitWithUsage();
  const names = Object.keys(SUITES).filter((name) => !skip.includes(name));
  const passes = readPasses();
  if (list) {
    for (const name of sortByLastPass(names, passes)) {
      const pass = passes[name];
      const text = pass && `passed ${pass.time} at ${pass.commit} in ${pass.minutes} min`;
      console.log(`${name.padEnd(16)} ${text ?? 'has never passed'}`);
    }
    return true;
  }
  const outcomes = runWithinBudget(names, passes, Number(minutes), runSuite);
  for (const [name, outcome] of outcomes) console.log(`${name.padEnd(16)} ${outcome}`);
  return ![...outcomes.values()].includes('FAILED');
}

if (!main()) process.exitCode = 1;
