// `npm run test:cluster -- --rounds 50`: see README.md.
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { parseArgs } from 'node:util';

import { Prng } from '../../core/base/prng.ts';
import { median } from '../bench/stats.ts';
import { CLUSTER_REQUIREMENTS, ensure, REQUIREMENTS } from '../support/requirements.ts';
import { Cluster, type Outage } from './cluster.ts';
import { Pair } from './pair.ts';
import { TROUBLES } from './faults.ts';

const SERVICE_LIMIT_MS = 30_000;

const { values } = parseArgs({
  options: {
    rounds: { type: 'string', default: '50' },
    seed: { type: 'string', default: '1' },
    only: { type: 'string', multiple: true, default: [] },
    keep: { type: 'boolean', default: false },
  },
});

const unknown = values.only.find((name) => !(name in TROUBLES));
if (unknown !== undefined) {
  console.error(`no trouble "${unknown}", only: ${Object.keys(TROUBLES).join(', ')}`);
  process.exit(2);
}
if (!ensure([...REQUIREMENTS, ...CLUSTER_REQUIREMENTS])) process.exit(1);

/** Like cards: each trouble comes once before any comes again. */
function draw(rounds: number, prng: Prng): typeof deck {
  const drawn: typeof deck = [];
  while (drawn.length < rounds) {
    prng.shuffle(deck);
    drawn.push(...deck);
  }
  return drawn.slice(0, rounds);
}

function seconds(ms: number): string {
  return `${(ms / 1000).toFixed(1)} s`;
}

function summary(outages: readonly Outage[]): string {
  const totals = outages.map(({ totalMs }) => totalMs);
  const pacemaker = median(outages.map(({ pacemakerMs }) => pacemakerMs));
  const longest = seconds(Math.max(...totals));
  return `median ${seconds(median(totals))} (Pacemaker's share ${seconds(pacemaker)}), longest ${longest}`;
}

const deck = Object.entries(TROUBLES).filter(
  ([name]) => values.only.length === 0 || values.only.includes(name),
);
const [rounds, seed] = [Number(values.rounds), Number(values.seed)];
const folder = mkdtempSync(join(tmpdir(), 'dmiod-cluster-'));
console.log(`seed ${seed}, in ${folder}`);

const pair = await Pair.make(folder);
const cluster = new Cluster(pair, seed);
const outagesOf = new Map<string, Outage[]>();
const failures: string[] = [];
const begun = Date.now();
try {
  await pair.setUp(null);
  await cluster.start();
  for (const [index, [name, trouble]] of draw(rounds, new Prng(seed)).entries()) {
    const { complaints, outages } = await cluster.round(trouble);
    const late = outages.filter(({ totalMs }) => totalMs > SERVICE_LIMIT_MS);
    failures.push(...complaints, ...late.map(({ totalMs }) => `down for ${seconds(totalMs)}`));
    if (outages.length > 0) outagesOf.set(name, [...(outagesOf.get(name) ?? []), ...outages]);
    const verdict = failures.length === 0 ? 'ok' : 'FAILED';
    const down = outages.map(({ totalMs }) => `, down for ${seconds(totalMs)}`).join('');
    console.log(
      `${index + 1}/${rounds} ${verdict} ${name}${down} (${seconds(Date.now() - begun)})`,
    );
    if (failures.length > 0) break;
  }
} finally {
  cluster.client.close();
  await pair.close();
}
for (const [name, outages] of outagesOf) console.log(`${name}: ${summary(outages)}`);
if (outagesOf.size > 0) console.log(`time to service: ${summary([...outagesOf.values()].flat())}`);
console.log(`${cluster.client.log.length} writes acknowledged, ${pair.fencings.length} fencings`);
for (const failure of failures.slice(0, 20)) console.log(`FAILED: ${failure}`);
console.log(failures.length === 0 ? 'cluster: passed' : 'cluster: failed');
if (failures.length === 0 && !values.keep) rmSync(folder, { recursive: true, force: true });
process.exitCode = failures.length === 0 ? 0 : 1;
