// The entry point of `npm run test:stress` (see README.md for the options). Each round injects one
// random fault into a real daemon under load, and then checks the mirror's data. After the last
// round, the daemon is checked for resource leaks. At the first failure, the run stops, exits with
// 1 and keeps its directory for inspection.
//
// The option `--log` selects where the mirror keeps its metadata (see StressOptions), and has
// nothing to do with log messages.
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { parseArgs } from 'node:util';

import { StressTest } from './stress-test.ts';
import { LeakDetector } from './leak-detector.ts';

const { values } = parseArgs({
  options: {
    rounds: { type: 'string', default: '200' },
    seed: { type: 'string', default: '1' },
    seconds: { type: 'string', default: '3' },
    engine: { type: 'string', default: 'auto' },
    log: { type: 'string', default: 'native' },
    only: { type: 'string', multiple: true, default: [] },
    keep: { type: 'boolean', default: false },
  },
});

const dir = mkdtempSync(join(tmpdir(), 'dmiod-stress-'));
const stress = new StressTest({
  dir,
  seed: Number(values.seed),
  engine: values.engine,
  log: values.log,
  seconds: Number(values.seconds),
  only: values.only,
});
console.log(`seed ${values.seed}, engine ${values.engine}, ${values.log} log, in ${dir}`);

const rounds = Number(values.rounds);
const counts = new Map<string, number>();
let failures: readonly string[] = [];
const leakDetector = new LeakDetector();
const startMs = Date.now();
try {
  await stress.open();
  for (let round = 1; round <= rounds && failures.length === 0; round += 1) {
    const name = stress.pickFault();
    failures = await stress.runRound(name);
    leakDetector.sample(stress.pid);
    counts.set(name, (counts.get(name) ?? 0) + 1);
    const seconds = Math.round((Date.now() - startMs) / 1000);
    const status = failures.length === 0 ? 'ok' : 'FAILED';
    console.log(`${round}/${rounds} ${status} ${name} (${seconds} s)`);
  }
  if (failures.length === 0) failures = leakDetector.findLeaks();
} finally {
  await stress.close();
}
console.log([...counts].map(([name, count]) => `${count} x ${name}`).join(', '));
console.log(`${stress.acknowledged} tagged writes acknowledged`);
for (const failure of failures) console.log(`FAILED: ${failure}`);
console.log(failures.length === 0 ? 'stress test: passed' : 'stress test: failed');
if (failures.length === 0 && !values.keep) rmSync(dir, { recursive: true, force: true });
process.exitCode = failures.length === 0 ? 0 : 1;
