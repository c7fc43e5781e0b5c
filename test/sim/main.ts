import { availableParallelism } from 'node:os';
import { parseArgs } from 'node:util';
import { playSmall } from './runner/exhaustive.ts';
import { HUNTS, playMutants, type HuntName } from './mutants/runner.ts';
import { KIND_NAMES, kindOf, type KindName } from './runner/kinds.ts';
import { SIM_LOGS } from './harness/options.ts';
import { playKept, playMinimized, playOne, playSeeds } from './runner/commands.ts';

const USAGE = `usage: main.js [--kind K] [--seed N] [--count C] [--trace]   play seeds N .. N+C-1
       main.js [--kind K] --hours H [--seed N]       as many as H hours hold; of all kinds if none is named
       with either: [--jobs J]                       by J processes; as many as there are CPUs
       main.js [--kind K] --seed N --minimize        make a failing seed small
       main.js [--kind K] --seed N --keep STEPS      what --minimize has printed
       main.js [--kind L] --small N [--faults 2]     every story of up to N requests
       main.js [--kind L] --mutants                  find every planted bug; of \`clients\`: those of core/export
K: mix, or one of ${KIND_NAMES.join(', ')}
L: a log: ${SIM_LOGS.join(', ')}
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

function numberOf(name: string, text: string): number {
  const value = Number(text);
  if (text === '' || !(value >= 0)) throw new Error(`--${name} ${text}: not a number`);
  return value;
}

function oneOf<Name extends string>(names: readonly Name[], kind: string): Name {
  const name = names.find((each) => each === kind);
  if (name === undefined) throw new Error(`--kind ${kind}: expected one of ${names.join(', ')}`);
  return name;
}

async function main(): Promise<number> {
  const { values } = parseArgs({ options: OPTIONS });
  const seed = numberOf('seed', values.seed);
  const count = numberOf('count', values.count);
  const { hours } = values;
  const named = values.kind ?? (hours === undefined ? 'core' : 'mix');
  if (values.help) {
    console.log(USAGE);
    return 0;
  }
  if (values.mutants) return playMutants(oneOf(Object.keys(HUNTS) as HuntName[], named));
  if (values.small !== undefined) {
    const most = numberOf('faults', values.faults);
    if (most > 2) throw new Error('--faults: 0, 1 or 2');
    return playSmall(numberOf('small', values.small), most, oneOf(SIM_LOGS, named));
  }
  const kind = oneOf<KindName | 'mix'>(['mix', ...KIND_NAMES], named);
  const own = kindOf(kind, seed);
  if (values.minimize) return playMinimized(seed, own);
  if (values.keep !== undefined) return playKept(seed, own, values.keep, values.trace);
  if (count === 1 && hours === undefined) return playOne(seed, own, values.trace);
  return playSeeds({
    kind,
    first: seed,
    count: hours === undefined ? count : Infinity,
    untilMs: hours === undefined ? Infinity : Date.now() + numberOf('hours', hours) * 3_600_000,
    jobs: Math.max(1, numberOf('jobs', values.jobs)),
  });
}

if ((await main()) > 0) process.exitCode = 1;
