// Tests that every query of the packaged Grafana dashboard, and every metric in the packaged alert
// rules, returns data from a real Prometheus that scrapes a real daemon.
import { spawn } from 'node:child_process';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { ROOT } from '../support/root.ts';
import { CHILD_ENV, runSync } from '../support/process/run.ts';
import { TestProcess } from '../support/process/test-process.ts';

/** Guards against a query that never returns data. The test normally takes a few seconds. */
const TIMEOUT_MS = 120_000;

/** The parts of a Grafana dashboard that contain queries: its variables and its panels. */
interface Dashboard {
  readonly templating: { readonly list: readonly { readonly query: { query?: string } }[] };
  readonly panels: readonly { title: string; targets?: readonly { readonly expr: string }[] }[];
}
/** A response of the Prometheus query API. Each `value` is a timestamp and a number as text. */
interface QueryResponse {
  readonly error?: string;
  readonly data: { readonly result: readonly { readonly value: readonly [number, string] }[] };
}

const DASHBOARD = JSON.parse(
  readFileSync(join(ROOT, 'systemd/grafana-dashboard.json'), 'utf8'),
) as Dashboard;
/**
 * The text of the alert rules. test/integration/packaging/monitoring.test.ts covers when the alerts fire and
 * their wording.
 */
const ALERTS = readFileSync(join(ROOT, 'systemd/prometheus-alerts.yml'), 'utf8');

const sandbox = new Sandbox();
let prometheus: TestProcess | undefined;
afterEach(() => prometheus?.stop('SIGKILL'));

/**
 * Starts Prometheus as docs/tasks/monitoring.md describes, but with a shorter scrape interval, and
 * returns its URL. `daemon` is the HOST:PORT of the metrics page.
 */
async function startPrometheus(daemon: string): Promise<string> {
  const interval = '500ms';
  const config = {
    global: { scrape_interval: interval, scrape_timeout: interval },
    scrape_configs: [{ job_name: 'dmiod', static_configs: [{ targets: [daemon] }] }],
  };
  // JSON is valid YAML.
  writeFileSync(sandbox.path('prometheus.yml'), JSON.stringify(config));
  // Override Debian's default data directory, /var/lib/prometheus.
  const pathArgs = ['--config.file=prometheus.yml', '--storage.tsdb.path=prometheus'];
  const args = [...pathArgs, '--web.listen-address=127.0.0.1:0'];
  const child = spawn('prometheus', args, { cwd: sandbox.dir, env: CHILD_ENV });
  const started = new TestProcess(sandbox.dir, [], [], child);
  prometheus = started;
  const address = (): string | undefined =>
    /"Listening on" address=(\S+)/.exec(started.stderr)?.[1];
  await started.waitUntil(
    () => address() !== undefined && started.stderr.includes('ready to receive'),
  );
  return `http://${address() ?? ''}`;
}

/**
 * Returns the dashboard's queries as Grafana sends them with all instances and devices selected,
 * and the metrics that the alert rules use.
 */
function queries(): readonly string[] {
  const panelQueries = DASHBOARD.panels.flatMap(({ targets = [] }) =>
    targets.map(({ expr }) => expr),
  );
  const variableQueries = DASHBOARD.templating.list.flatMap(({ query }) => {
    const metric = /^label_values\((.*), \w+\)$/.exec(query.query ?? '')?.[1];
    return metric === undefined ? [] : [metric];
  });
  const alertMetrics = ALERTS.match(/\bdmiod_\w+/g) ?? [];
  return [...variableQueries, ...panelQueries, ...alertMetrics].map((text) =>
    text.replaceAll('$__rate_interval', '1m').replaceAll(/\$(?:instance|device)\b/g, '.*'),
  );
}

/** Runs qemu-io commands on the export `device`, and checks that qemu-io succeeds. */
function io(device: string, ...commands: readonly string[]): void {
  const args = commands.flatMap((command) => ['-c', command]);
  const result = runSync(sandbox.dir, 'qemu-io', '-f', 'raw', ...args, sandbox.exportUri(device));
  expect(result.code).toBe(0);
}

/**
 * Returns the queries that have no result yet, or only NaN. Fails the test if a query is invalid.
 */
async function findEmptyQueries(
  url: string,
  queries: readonly string[],
): Promise<readonly string[]> {
  const emptyQueries: string[] = [];
  for (const query of queries) {
    const response = await fetch(`${url}/api/v1/query?query=${encodeURIComponent(query)}`);
    const { error, data } = (await response.json()) as QueryResponse;
    expect({ query, error }).toEqual({ query, error: undefined });
    if (!data.result.some(({ value }) => value[1] !== 'NaN')) emptyQueries.push(query);
  }
  return emptyQueries;
}

it('returns data for every dashboard query and every alert metric', async () => {
  const daemon = await startDaemon(sandbox.dir, '--metrics', '127.0.0.1:0');
  await daemon.waitUntil(() => daemon.stderr.includes('"metrics":"http'));
  const metricsAddress = /"metrics":"http:\/\/([^/"]+)/.exec(daemon.stderr)?.[1] ?? '';
  // Start Prometheus early, because its first scrape happens only after five seconds.
  const url = await startPrometheus(metricsAddress);
  // Put the mirrors into the states that the metrics describe: "data" is scrubbed and degraded, and
  // "filled" resyncs slowly enough to be scraped during the resync.
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M');
  sandbox.ok('snapshot', 'create', 'data@mon');
  sandbox.ok('backup', 'data', 'backups');
  sandbox.ok('create', 'filled', '--mirror', 'c.img', 'd.img', '--size', '256M');
  sandbox.ok('scrub', 'data');
  sandbox.ok('leg', 'fail', 'data', 'b.img');
  sandbox.ok('leg', 'fail', 'filled', 'd.img');
  io('filled', 'write 0 256M');
  sandbox.ok('resync', 'filled', '--min-rate', '1M', '--max-rate', '1M');
  sandbox.reAddLeg('filled', 'd.img');

  let emptyQueries = queries();
  expect(emptyQueries.length).toBeGreaterThan(15);
  const deadlineMs = performance.now() + TIMEOUT_MS;
  while (emptyQueries.length > 0 && performance.now() < deadlineMs) {
    // Keep issuing I/O, because a query for a rate needs requests between two scrapes.
    io('data', 'write 0 64k', 'read 0 64k', 'flush');
    emptyQueries = await findEmptyQueries(url, emptyQueries);
  }
  expect(emptyQueries).toEqual([]);
});
