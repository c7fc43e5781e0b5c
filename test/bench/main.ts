// The entry point of `npm run bench`, which compares dmiod with other NBD servers. Measures the
// rows of the throughput table (matrix.ts) and of the cost table (costs.ts), then prints the report
// and optionally saves it as JSON. README.md in this directory explains the method.
//
// A throughput row is one workload and setup. A cost row compares configurations on one metric,
// such as memory use. A candidate is a server or configuration that is measured on a row. A trial
// measures one candidate once, a round is one trial of every candidate, and a cell holds all
// results of one candidate on one row.
import { writeFileSync } from 'node:fs';

import type { Requirement } from '../support/requirements.ts';
import { runComparison } from './comparison.ts';
import { buildCostRows } from './costs.ts';
import type { CostRow } from './costs.ts';
import { makeAbCandidates } from './ab-comparison.ts';
import { LegFiles } from './leg-files.ts';
import { collectMachineInfo, readServerVersion } from './machine.ts';
import { filterByName, buildRows } from './matrix.ts';
import { ensureBenchTools, BENCH_REQUIREMENTS } from './requirements.ts';
import { parseOptions, USAGE } from './options.ts';
import type { Options } from './options.ts';
import { renderReport } from './report.ts';
import type { MeasuredCost, MeasuredRow, Report } from './report.ts';
import { EXIT_INTERRUPTED, withRunContext, type RunContext } from './run-context.ts';
import { startServer } from './running-server.ts';
import { BASELINE_ID } from './servers.ts';
import type { BenchServer } from './servers.ts';
import { runTrial } from './trial.ts';
import type { BenchContext } from './trial.ts';
import type { Candidate, Row } from './types.ts';

const CLIENT_REQUIREMENTS: readonly Requirement[] = [
  BENCH_REQUIREMENTS.fio,
  {
    command: 'taskset',
    debianPackage: 'util-linux',
    reason: 'pins the server and the client to CPUs',
  },
  BENCH_REQUIREMENTS.dd,
];
/**
 * The overhead of a trial (start, warmup, stop and writeback). Used only to estimate the total
 * duration.
 */
const TRIAL_EXTRA_SECONDS = 4;

function logProgress(text: string): void {
  console.error(text);
}

/**
 * Installs missing tools if possible, runs the benchmark in temporary directories, prints the
 * report and writes the `--json` file. Always stops the child processes and deletes the
 * directories.
 *
 * Returns the exit code: 1 if tools are missing, EXIT_INTERRUPTED after SIGINT or SIGTERM (the
 * partial results are still reported), and otherwise 0, even if trials failed.
 * @throws Error if the directory for the legs is on tmpfs.
 */
async function main(options: Options): Promise<number> {
  const needed = options.servers
    .map(({ requirement }) => requirement)
    .filter((requirement) => requirement !== null);
  if (!ensureBenchTools([...CLIENT_REQUIREMENTS, ...needed])) return 1;

  return withRunContext(options.dir, async (context) => {
    const report = await measure(options, context);
    console.log(renderReport(report));
    if (options.json !== undefined) {
      writeFileSync(options.json, `${JSON.stringify(report, null, 1)}\n`);
    }
    return context.signal.aborted ? EXIT_INTERRUPTED : 0;
  });
}

/**
 * Finds out which servers can start, measures both tables with them, and returns the report. After
 * an interrupt, the report is partial and `isComplete` is false.
 */
async function measure(options: Options, context: RunContext): Promise<Report> {
  const { processes, data, sockets, signal } = context;
  const { rounds, seconds, warmSeconds, sizeBytes } = options;
  const machine = collectMachineInfo(data);
  const legs = new LegFiles(data, sizeBytes);
  const { cpus } = machine;
  const bench = { processes, legs, dir: sockets, rounds, seconds, warmSeconds, cpus, signal };
  const { servers, versions, absent } = await probeServers(bench, options.servers);
  const rows = await measureRows(bench, options, servers);
  const costs = await measureCosts(bench, options, servers);
  return {
    machine,
    versions,
    absent,
    columns: servers.map(({ id, isOurs, isLimit = false }) => ({ id, isOurs, isLimit })),
    rounds,
    seconds,
    sizeBytes,
    isComplete: !signal.aborted,
    rows,
    costs,
  };
}

interface ServerProbe {
  readonly servers: readonly BenchServer[];
  readonly versions: Readonly<Record<string, string>>;
  /** The error message of each server that failed to start or stop, by server ID. */
  readonly absent: Readonly<Record<string, string>>;
}

/**
 * Starts and stops each server once to find out which ones work here, and reads their versions. An
 * unavailable server then gets one line in the report and on stderr, instead of a failure in every
 * row.
 */
async function probeServers(
  bench: BenchContext,
  wanted: readonly BenchServer[],
): Promise<ServerProbe> {
  const servers: BenchServer[] = [];
  const versions: Record<string, string> = {};
  const absent: Record<string, string> = {};
  const { processes, dir, legs: files } = bench;
  for (const server of wanted) {
    if (bench.signal.aborted) break;
    const legs = await files.getFiles(server.files, server.id === 'qemu-quorum' ? 2 : 1);
    const { sizeBytes } = files;
    try {
      const serverOptions = { processes, server, legs, sizeBytes, dir };
      const running = await startServer({ ...serverOptions, transport: 'unix', cpu: null });
      await running.stop();
      servers.push(server);
      versions[server.id] = await readServerVersion(processes, server);
    } catch (error) {
      absent[server.id] = error instanceof Error ? error.message : String(error);
      logProgress(`${server.id} is skipped: ${absent[server.id] ?? ''}`);
    }
  }
  return { servers, versions, absent };
}

/**
 * Measures the throughput rows that the options select, until done or interrupted. Prints a time
 * estimate and the progress on stderr.
 */
async function measureRows(
  bench: BenchContext,
  options: Options,
  servers: readonly BenchServer[],
): Promise<readonly MeasuredRow[]> {
  const rows = filterByName(buildRows(options.matrix), options.only);
  const cellCount = rows.reduce(
    (sum, row) => sum + servers.filter((s) => s.supports(row)).length,
    0,
  );
  const minutes = (cellCount * bench.rounds * (bench.seconds + TRIAL_EXTRA_SECONDS)) / 60;
  logProgress(`${rows.length} rows, ${cellCount} cells, about ${Math.ceil(minutes)} minutes`);

  const measured: MeasuredRow[] = [];
  for (const row of rows) {
    if (bench.signal.aborted) break;
    const candidates = makeCandidates(bench, servers, row);
    const outcome = await runComparison(row.name, candidates, bench.rounds, bench.signal);
    measured.push({ row, outcome });
    logProgress(`  ${measured.length}/${rows.length} ${row.name}`);
  }
  return measured;
}

/**
 * Returns the servers that support `row` as candidates. In A/B mode, where `servers` is dmiod
 * followed by a baseline build or configuration of dmiod, returns two candidates that are measured
 * together in alternating time slices.
 */
function makeCandidates(
  bench: BenchContext,
  servers: readonly BenchServer[],
  row: Row,
): readonly Candidate[] {
  const [current, baseline] = servers;
  if (current !== undefined && baseline?.id === BASELINE_ID)
    return makeAbCandidates(bench, [current, baseline], row);
  return servers
    .filter((server) => server.supports(row))
    .map((server) => ({ label: server.id, runTrial: () => runTrial(bench, server, row) }));
}

/** Measures the selected cost rows until done or interrupted, and prints the progress on stderr. */
async function measureCosts(
  bench: BenchContext,
  options: Options,
  servers: readonly BenchServer[],
): Promise<readonly MeasuredCost[]> {
  const costs = selectCostRows(options, servers);
  logProgress(`${costs.length} cost rows`);

  const measured: MeasuredCost[] = [];
  for (const { name, metric, baseline, candidates } of costs) {
    if (bench.signal.aborted) break;
    const outcome = await runComparison(name, candidates(bench), bench.rounds, bench.signal);
    measured.push({ cost: { name, metric, baseline }, outcome });
    logProgress(`  ${measured.length}/${costs.length} ${name}`);
  }
  return measured;
}

/** Returns the cost rows that `--quick` and `--only` select. */
function selectCostRows(options: Options, servers: readonly BenchServer[]): readonly CostRow[] {
  const rows = buildCostRows(servers).filter(
    ({ isQuick }) => options.matrix !== 'quick' || isQuick,
  );
  return filterByName(rows, options.only);
}

try {
  const options = parseOptions(process.argv.slice(2));
  if (options.help) console.log(USAGE);
  else if (options.list) listRows(options);
  else process.exitCode = await main(options);
} catch (error) {
  console.error(`bench: ${error instanceof Error ? error.message : String(error)}`);
  process.exitCode = 1;
}

/** Prints the names of the selected throughput and cost rows, without measuring anything. */
function listRows(options: Options): void {
  const rows = filterByName(buildRows(options.matrix), options.only);
  for (const { name } of [...rows, ...selectCostRows(options, options.servers)]) console.log(name);
}
