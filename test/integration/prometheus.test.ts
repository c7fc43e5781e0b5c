// What the dashboard and the alerts of the package look at, asked of a real Prometheus that reads a real daemon.
import { spawn } from 'node:child_process';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Place } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { ROOT } from '../support/root.ts';
import { ENVIRONMENT, run } from '../support/process/run.ts';
import { Running } from '../support/process/test-process.ts';

/** Against what never comes, not a measure of speed: it takes seconds. */
const PATIENCE_MS = 120_000;

interface Dashboard {
  readonly templating: { readonly list: readonly { readonly query: { query?: string } }[] };
  readonly panels: readonly { title: string; targets?: readonly { readonly expr: string }[] }[];
}
interface Answer {
  readonly error?: string;
  readonly data: { readonly result: readonly { readonly value: readonly [number, string] }[] };
}

const DASHBOARD = JSON.parse(
  readFileSync(join(ROOT, 'systemd/grafana-dashboard.json'), 'utf8'),
) as Dashboard;
/** When they are told, and in which words, is played by test/unit/system/monitoring. */
const ALERTS = readFileSync(join(ROOT, 'systemd/prometheus-alerts.yml'), 'utf8');

const place = new Place();
let prometheus: Running | undefined;
afterEach(() => prometheus?.stop('SIGKILL'));

/** Prometheus as docs/monitoring.md sets it up, in more of a hurry. Its address. */
async function startPrometheus(daemon: string): Promise<string> {
  const often = '500ms';
  const config = {
    global: { scrape_interval: often, scrape_timeout: often },
    scrape_configs: [{ job_name: 'dmiod', static_configs: [{ targets: [daemon] }] }],
  };
  // JSON is YAML.
  writeFileSync(place.path('prometheus.yml'), JSON.stringify(config));
  // Debian's own place for data is /var/lib/prometheus.
  const own = ['--config.file=prometheus.yml', '--storage.tsdb.path=prometheus'];
  const args = [...own, '--web.listen-address=127.0.0.1:0'];
  const child = spawn('prometheus', args, { cwd: place.folder, env: ENVIRONMENT });
  const started = new Running(place.folder, [], [], child);
  prometheus = started;
  const address = (): string | undefined =>
    /"Listening on" address=(\S+)/.exec(started.stderr)?.[1];
  await started.until(() => address() !== undefined && started.stderr.includes('ready to receive'));
  return `http://${address() ?? ''}`;
}

/** Every query of the dashboard, as Grafana sends it when everything is chosen, and what the alerts look at. */
function queries(): readonly string[] {
  const asked = DASHBOARD.panels.flatMap(({ targets = [] }) => targets.map(({ expr }) => expr));
  const offered = DASHBOARD.templating.list.flatMap(({ query }) => {
    const metric = /^label_values\((.*), \w+\)$/.exec(query.query ?? '')?.[1];
    return metric === undefined ? [] : [metric];
  });
  const watched = ALERTS.match(/\bdmiod_\w+/g) ?? [];
  return [...offered, ...asked, ...watched].map((text) =>
    text.replaceAll('$__rate_interval', '1m').replaceAll(/\$(?:instance|device)\b/g, '.*'),
  );
}

function io(device: string, ...commands: readonly string[]): void {
  const args = commands.flatMap((command) => ['-c', command]);
  const ran = run(place.folder, 'qemu-io', '-f', 'raw', ...args, place.uriOf(device));
  expect(ran.code).toBe(0);
}

/** Those that have no answer yet. */
async function silentOf(url: string, queries: readonly string[]): Promise<readonly string[]> {
  const silent: string[] = [];
  for (const query of queries) {
    const found = await fetch(`${url}/api/v1/query?query=${encodeURIComponent(query)}`);
    const { error, data } = (await found.json()) as Answer;
    expect([query, error]).toEqual([query, undefined]);
    if (!data.result.some(({ value }) => value[1] !== 'NaN')) silent.push(query);
  }
  return silent;
}

it('has an answer to every query of the dashboard, and for every alert', async () => {
  const daemon = await startDaemon(place.folder, '--metrics', '127.0.0.1:0');
  await daemon.until(() => daemon.stderr.includes('"metrics":"http'));
  const page = /"metrics":"http:\/\/([^/"]+)/.exec(daemon.stderr)?.[1] ?? '';
  // Prometheus looks for the first time after five seconds.
  const url = await startPrometheus(page);
  // One has lost a leg. The other gets one back, slowly enough to be seen.
  place.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M');
  place.ok('create', 'filled', '--mirror', 'c.img', 'd.img', '--size', '256M');
  place.ok('scrub', 'data');
  place.ok('leg', 'fail', 'data', 'b.img');
  place.ok('leg', 'fail', 'filled', 'd.img');
  io('filled', 'write 0 256M');
  place.ok('resync', 'filled', '--min-rate', '1M', '--max-rate', '1M');
  place.ok('leg', 're-add', 'filled', 'd.img');

  let silent = queries();
  expect(silent.length).toBeGreaterThan(15);
  const endMs = performance.now() + PATIENCE_MS;
  while (silent.length > 0 && performance.now() < endMs) {
    // A rate wants requests between two looks.
    io('data', 'write 0 64k', 'read 0 64k', 'flush');
    silent = await silentOf(url, silent);
  }
  expect(silent).toEqual([]);
});
