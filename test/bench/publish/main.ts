// The entry point of `npm run bench:publish`, which measures the figures of docs/performance.md. It
// stores them in docs/performance.json, and then generates the chart and the tables from that file.
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { isDeepStrictEqual } from 'node:util';
import { Command, InvalidArgumentError } from 'commander';

import { parseCountOption, parseSizeOption } from '../../../cli/context.ts';
import { collectMachineInfo } from '../machine.ts';
import { BENCH_REQUIREMENTS, ensureBenchTools } from '../requirements.ts';
import { EXIT_INTERRUPTED, withRunContext, type RunContext } from '../run-context.ts';
import { PEERS } from './candidates.ts';
import { renderChart } from './chart.ts';
import { describeEnvironment } from './environment.ts';
import { PUBLISHED, readResults, SECTION_IDS, writeResults } from './results.ts';
import type { Results, SectionId } from './results.ts';
import { SECTIONS } from './sections.ts';
import { updateTables } from './tables.ts';

const MIB = 2 ** 20;
const SIZE_UNIT_BYTES = 4 * MIB;

const command = new Command('npm run bench:publish --')
  .option('--only <SECTIONS>', `measure only some of ${SECTION_IDS.join(',')}`, parseSections)
  .option('--rounds <COUNT>', 'trials per server and workload', parseCountOption, 3)
  .option('--seconds <SECONDS>', 'measured time of each trial', Number, 1)
  .option('--size <SIZE>', 'size of the devices', parseSizeOption, 256 * MIB)
  .option('--dir <DIRECTORY>', 'directory for the legs, on a real disk (default: ./var)')
  .option('--json <FILE>', 'store the results in FILE, and leave docs/ unchanged')
  .option('--render', 'measure nothing, and only generate the chart and the tables')
  .parse();
const options = command.opts<{
  only?: readonly SectionId[];
  rounds: number;
  seconds: number;
  size: number;
  dir?: string;
  json?: string;
  render?: true;
}>();
const resultsPath = options.json ?? PUBLISHED.results;

function parseSections(text: string): readonly SectionId[] {
  const wanted = new Set(text.split(','));
  const ids = SECTION_IDS.filter((id) => wanted.has(id));
  if (ids.length < wanted.size)
    throw new InvalidArgumentError(`Expected some of ${SECTION_IDS.join(',')}.`);
  return ids;
}

function formatError(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

/**
 * Returns the stored sections that this run does not measure.
 * @throws Error if they come from a different environment.
 */
function readKeptSections(environment: Results['environment']): Results['sections'] {
  const { only } = options;
  if (only === undefined || !existsSync(resultsPath)) return {};
  const stored = readResults(resultsPath);
  if (!isDeepStrictEqual(stored.environment, environment))
    throw new Error(
      `${resultsPath} comes from another machine or other program versions. Omit --only to measure all sections, or use --json to write another file`,
    );
  const kept = Object.entries(stored.sections).filter(
    ([id]) => !only.some((other) => other === id),
  );
  return Object.fromEntries(kept);
}

/**
 * Measures the selected sections, and saves the results after each one. If a section fails, none of
 * its measurements are saved, and the other sections still run.
 * @returns the sections that failed or that an interrupt prevented
 */
async function measure(context: RunContext): Promise<readonly SectionId[]> {
  const { rounds, seconds, size: sizeBytes, only = SECTION_IDS } = options;
  const machine = collectMachineInfo(context.data);
  const environment = await describeEnvironment(context, machine);
  const sections = readKeptSections(environment);
  const {
    commit,
    loadAverage: [loadAverage = NaN],
  } = machine;
  const settings = { rounds, seconds, sizeBytes };
  for (const id of only) {
    if (context.signal.aborted) break;
    const start = new Date();
    console.error(`section ${id}`);
    try {
      const workloads = await SECTIONS[id]({ ...context, ...settings });
      const durationSeconds = Math.round((Date.now() - start.getTime()) / 1000);
      const date = start.toISOString();
      const section = { date, commit, ...settings, loadAverage, durationSeconds, workloads };
      writeResults(resultsPath, { environment, sections: { ...sections, [id]: section } });
      sections[id] = section;
      console.error(`section ${id} took ${durationSeconds} s`);
    } catch (error) {
      console.error(`section ${id} failed: ${formatError(error)}`);
    }
  }
  return only.filter((id) => !(id in sections));
}

function render(): void {
  const results = readResults(resultsPath);
  const page = updateTables(readFileSync(PUBLISHED.page, 'utf8'), results);
  writeFileSync(PUBLISHED.chart, renderChart(results));
  writeFileSync(PUBLISHED.page, page);
  console.log(`updated ${PUBLISHED.page} and ${PUBLISHED.chart}`);
}

/** Returns the exit code. */
async function main(): Promise<number> {
  const { rounds, seconds, size } = options;
  if (rounds < 1 || !(seconds > 0)) command.error('--rounds and --seconds must be above 0');
  if (size === 0 || size % SIZE_UNIT_BYTES !== 0) command.error('--size must be a multiple of 4M');
  if (options.render === true) {
    render();
    return 0;
  }
  const servers = PEERS.flatMap(({ server }) => server.requirement ?? []);
  if (!ensureBenchTools([BENCH_REQUIREMENTS.fio, BENCH_REQUIREMENTS.dd, ...servers])) return 1;
  return withRunContext(options.dir, async (context) => {
    const missing = await measure(context);
    if (missing.length > 0) {
      console.error(`bench: the run is incomplete. Repeat it with: --only ${missing.join(',')}`);
      return context.signal.aborted ? EXIT_INTERRUPTED : 1;
    }
    console.log(`wrote ${resultsPath}`);
    if (options.json === undefined) render();
    return 0;
  });
}

try {
  process.exitCode = await main();
} catch (error) {
  console.error(`bench: ${formatError(error)}`);
  process.exitCode = 1;
}
