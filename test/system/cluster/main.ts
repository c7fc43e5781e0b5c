// The entry point of `npm run soak -- cluster-faults` (see README.md). It sets up two
// simulated hosts under Pacemaker, injects one fault per round, and prints statistics of the
// outages. An outage is the time from a fault to the next acknowledged write. At the first failed
// round, the run stops, exits with 1 and keeps its directory for inspection.
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { parseArgs } from 'node:util';

import { Prng } from '../../support/util/prng.ts';
import { median } from '../../bench/stats.ts';
import {
  CLUSTER_REQUIREMENTS,
  ensureRequirements,
  REQUIREMENTS,
} from '../../support/requirements.ts';
import { Cluster, type Outage } from './cluster.ts';
import { HostPair } from './pair.ts';
import { CLUSTER_FAULTS, WAITING_FAULTS } from './faults.ts';

const { values } = parseArgs({
  options: {
    rounds: { type: 'string', default: '50' },
    seed: { type: 'string', default: '1' },
    only: { type: 'string', multiple: true, default: [] },
    keep: { type: 'boolean', default: false },
    witness: { type: 'boolean', default: false },
  },
});

/** A longer outage fails the round. */
const MAX_OUTAGE_MS = 30_000;

const unknown = values.only.find((name) => !(name in CLUSTER_FAULTS));
if (unknown !== undefined) {
  console.error(
    `unknown fault "${unknown}"; choose from: ${Object.keys(CLUSTER_FAULTS).join(', ')}`,
  );
  process.exit(2);
}
if (!ensureRequirements([...REQUIREMENTS, ...CLUSTER_REQUIREMENTS])) process.exit(1);

/**
 * Returns one fault per round in random order. Every selected fault occurs once before any is
 * repeated. Shuffles the global list `faults` in place.
 */
function drawFaults(rounds: number, prng: Prng): typeof faults {
  const drawn: typeof faults = [];
  while (drawn.length < rounds) {
    prng.shuffle(faults);
    drawn.push(...faults);
  }
  return drawn.slice(0, rounds);
}

function formatSeconds(ms: number): string {
  return `${(ms / 1000).toFixed(1)} s`;
}

/**
 * Formats the median and the longest duration of the outages, and the median time that was spent
 * waiting for Pacemaker.
 */
function formatOutages(outages: readonly Outage[]): string {
  const totals = outages.map(({ totalMs }) => totalMs);
  const pacemaker = median(outages.map(({ pacemakerMs }) => pacemakerMs));
  const longest = formatSeconds(Math.max(...totals));
  return `median ${formatSeconds(median(totals))} (Pacemaker's share ${formatSeconds(pacemaker)}), longest ${longest}`;
}

const faults = Object.entries(CLUSTER_FAULTS).filter(
  ([name]) =>
    (values.only.length === 0 || values.only.includes(name)) &&
    !(values.witness && WAITING_FAULTS.includes(name)),
);
const [rounds, seed] = [Number(values.rounds), Number(values.seed)];
const dir = mkdtempSync(join(tmpdir(), 'dmiod-cluster-'));
console.log(`seed ${seed}, in ${dir}`);

const pair = await HostPair.create(dir);
const cluster = new Cluster(pair, seed);
const outagesByFault = new Map<string, Outage[]>();
const failures: string[] = [];
const startMs = Date.now();
try {
  await pair.setUp(null, { hasWitness: values.witness });
  await cluster.start();
  for (const [index, [name, fault]] of drawFaults(rounds, new Prng(seed)).entries()) {
    const { violations, outages } = await cluster.runRound(fault);
    const tooLong = outages.filter(({ totalMs }) => totalMs > MAX_OUTAGE_MS);
    failures.push(
      ...violations,
      ...tooLong.map(({ totalMs }) => `down for ${formatSeconds(totalMs)}`),
    );
    if (outages.length > 0)
      outagesByFault.set(name, [...(outagesByFault.get(name) ?? []), ...outages]);
    const status = failures.length === 0 ? 'ok' : 'FAILED';
    const downtime = outages.map(({ totalMs }) => `, down for ${formatSeconds(totalMs)}`).join('');
    console.log(
      `${index + 1}/${rounds} ${status} ${name}${downtime} (${formatSeconds(Date.now() - startMs)})`,
    );
    if (failures.length > 0) break;
  }
} finally {
  cluster.client.close();
  await pair.close();
}
for (const [name, outages] of outagesByFault) console.log(`${name}: ${formatOutages(outages)}`);
if (outagesByFault.size > 0)
  console.log(`time to service: ${formatOutages([...outagesByFault.values()].flat())}`);
console.log(
  `${cluster.client.ackedWrites.length} writes acknowledged, ${pair.fencings.length} fencings`,
);
for (const failure of failures.slice(0, 20)) console.log(`FAILED: ${failure}`);
console.log(failures.length === 0 ? 'cluster: passed' : 'cluster: failed');
if (failures.length === 0 && !values.keep) rmSync(dir, { recursive: true, force: true });
process.exitCode = failures.length === 0 ? 0 : 1;
