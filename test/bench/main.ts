// The entry point of `npm run bench`. README.md in this directory describes its use.
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { loadavg } from 'node:os';
import { resolve } from 'node:path';
import { isDeepStrictEqual } from 'node:util';
import { Argument, Command, Option } from 'commander';

import { parseCountOption, parseSizeOption } from '../../cli/client/context.ts';
import { ensureRequirements } from '../support/requirements.ts';
import { PEERS } from './candidates.ts';
import { renderChart } from './chart.ts';
import { compareBuilds, renderBuildComparison } from './compare-builds.ts';
import { measureDiskModels } from './disk-models/measure.ts';
import { describeCommit, describeEnvironment } from './environment.ts';
import { formatError } from './format.ts';
import { measureGuest } from './guest/measure.ts';
import { renderGuestBlocks, writeGuestResults } from './guest/results.ts';
import { measureManyMirrors } from './many.ts';
import { measureMoves } from './move.ts';
import { PUBLISHED, readResults, SECTION_IDS, writeResults } from './results.ts';
import type { Results, SectionId } from './results.ts';
import { withRunContext } from './run-context.ts';
import { SECTIONS, type SectionContext } from './sections.ts';
import { renderSection, updateTables } from './tables.ts';

const MIB = 2 ** 20;
const SIZE_UNIT_BYTES = 4 * MIB;
const DEFAULT_ROUNDS = 3;
const DEFAULT_AB_ROUNDS = 12;

const REQUIREMENTS = [
  { command: 'fio', debianPackage: 'fio', reason: 'generates the load' },
  ...PEERS.flatMap(({ server }) => server.requirement ?? []),
];

/**
 * The benchmarks that need more than a server and a client, and therefore print their own results.
 * They run only if the user names them.
 */
const SCENARIOS = {
  many: () => withRunContext(options.dir, (run) => measureManyMirrors(run, options.mirrors)),
  move: () => withRunContext(options.dir, (run) => measureMoves(run, rounds)),
  guest: async () => {
    const results = await measureGuest(rounds);
    for (const [name, text] of renderGuestBlocks(results)) console.log(`\n${name}\n\n${text}`);
    if (options.publish) writeGuestResults(results);
  },
  'disk-models': () => measureDiskModels(rounds),
  kubernetes: async () => {
    // The Kubernetes client is slow to load, so only this scenario imports it.
    const { measureKubernetes } = await import('../system/kubelets/bench.ts');
    await measureKubernetes(rounds);
  },
};

const command = new Command('npm run bench --')
  .addArgument(
    new Argument('[NAME...]', 'what to measure (default: peers)').choices([
      ...SECTION_IDS,
      ...Object.keys(SCENARIOS),
    ]),
  )
  .option(
    '--rounds <COUNT>',
    `trials per server and workload (default: ${DEFAULT_ROUNDS}, or ${DEFAULT_AB_ROUNDS} with --before)`,
    parseCountOption,
  )
  .option('--seconds <SECONDS>', 'measured time of each trial', Number, 1)
  .option('--size <SIZE>', 'size of the devices', parseSizeOption, 256 * MIB)
  .option('--dir <DIRECTORY>', 'directory for the legs, on a real disk (default: ./var)')
  .option(
    '--mirrors <LIST>',
    'for many: the numbers of mirrors',
    (text) => text.split(',').map(parseCountOption),
    [20, 100, 500],
  )
  .addOption(
    new Option(
      '--workloads <LIST>',
      'for disks, filesystems, pair, peers and options: run only these workloads',
    )
      .argParser((text) => text.split(','))
      .conflicts(['publish', 'json']),
  )
  .addOption(
    new Option('--before <DIST>', 'compare this build with the build in DIST').conflicts([
      'publish',
      'json',
    ]),
  )
  .addOption(new Option('--json <FILE>', 'store the results in FILE').conflicts('publish'))
  .option(
    '--publish',
    'store the results in docs/, and update the page (default: all sections and guest)',
  )
  .option('--render', 'measure nothing, and update the page from the results in docs/')
  .parse();
const options = command.opts<{
  rounds?: number;
  seconds: number;
  size: number;
  dir?: string;
  mirrors: readonly number[];
  workloads?: readonly string[];
  before?: string;
  json?: string;
  publish?: true;
  render?: true;
}>();
const names =
  options.publish && command.args.length === 0 ? [...SECTION_IDS, 'guest'] : command.args;
const rounds =
  options.rounds ?? (options.before === undefined ? DEFAULT_ROUNDS : DEFAULT_AB_ROUNDS);
const resultsPath = options.publish ? PUBLISHED.results : options.json;

/** Returns the sections to measure, and the workloads to which they are limited, if any. */
function selectSections(): { ids: readonly SectionId[]; only: SectionContext['only'] } {
  const only = options.workloads;
  if (names.length > 0) return { ids: SECTION_IDS.filter((id) => names.includes(id)), only };
  if (resultsPath !== undefined) return { ids: SECTION_IDS, only };
  return { ids: ['peers'], only };
}

/**
 * Returns the results to which this run adds the sections `ids`. They contain the other sections
 * that are stored in `path`.
 * @throws Error if those sections come from a different environment.
 */
async function prepareResults(
  context: SectionContext,
  path: string,
  ids: readonly SectionId[],
): Promise<Results> {
  const environment = await describeEnvironment(context);
  if (ids.length === SECTION_IDS.length || !existsSync(path)) return { environment, sections: {} };
  const stored = readResults(path);
  if (!isDeepStrictEqual(stored.environment, environment))
    throw new Error(
      `${path} comes from another machine or other program versions. Name no section to measure all of them, or use --json to write another file`,
    );
  const kept = Object.entries(stored.sections).filter(([id]) => !ids.includes(id as SectionId));
  return { environment, sections: Object.fromEntries(kept) };
}

/**
 * Measures and prints the sections, and stores the results after each one if the user asked for
 * that. If a section fails, none of its measurements are stored, and the other sections still run.
 * @throws Error at the end if a section failed or was interrupted.
 */
async function measureSections(context: SectionContext, ids: readonly SectionId[]): Promise<void> {
  const { seconds, sizeBytes, signal } = context;
  const [loadAverage = NaN] = loadavg();
  const settings = { commit: describeCommit(), rounds, seconds, sizeBytes, loadAverage };
  const file =
    resultsPath === undefined
      ? null
      : { path: resultsPath, results: await prepareResults(context, resultsPath, ids) };
  const missing = new Set(ids);
  for (const id of ids) {
    if (signal.aborted) break;
    console.error(`section ${id}`);
    const start = new Date();
    try {
      const workloads = await SECTIONS[id](context);
      const durationSeconds = Math.round((Date.now() - start.getTime()) / 1000);
      const section = { date: start.toISOString(), ...settings, durationSeconds, workloads };
      console.log(`\n${renderSection({ sections: { [id]: section } }, id)}\n`);
      if (file !== null) {
        const sections = { ...file.results.sections, [id]: section };
        writeResults(file.path, { ...file.results, sections });
        file.results.sections = sections;
      }
      missing.delete(id);
    } catch (error) {
      console.error(`section ${id} failed: ${formatError(error)}`);
    }
  }
  if (missing.size > 0)
    throw new Error(`the run is incomplete. Repeat it for: ${[...missing].join(' ')}`);
}

async function compareSections(
  context: SectionContext,
  ids: readonly SectionId[],
  dist: string,
): Promise<void> {
  for (const id of ids) {
    console.error(`section ${id}`);
    console.log(`\n${renderBuildComparison(await compareBuilds(context, SECTIONS[id], dist))}\n`);
  }
}

async function measure(): Promise<void> {
  const { seconds, size: sizeBytes, before } = options;
  const { ids, only } = selectSections();
  if (ids.length > 0) {
    const wording = { subject: 'The benchmark needs', retryHint: 'run the benchmark again' };
    if (!ensureRequirements(REQUIREMENTS, wording)) process.exit(1);
    await withRunContext(options.dir, (run) => {
      const context = { ...run, rounds, seconds, sizeBytes, only };
      return before === undefined
        ? measureSections(context, ids)
        : compareSections(context, ids, resolve(before));
    });
  }
  for (const [name, run] of Object.entries(SCENARIOS)) if (names.includes(name)) await run();
}

function render(): void {
  const results = readResults(PUBLISHED.results);
  const page = updateTables(readFileSync(PUBLISHED.page, 'utf8'), results);
  writeFileSync(PUBLISHED.chart, renderChart(results));
  writeFileSync(PUBLISHED.page, page);
  console.log(`updated ${PUBLISHED.page} and ${PUBLISHED.chart}`);
}

/** Exits with a usage error if an option is out of range or would be ignored. */
function checkOptions(): void {
  const { seconds, size, before, json, publish } = options;
  if (rounds < 1 || !(seconds > 0)) command.error('--rounds and --seconds must be above 0');
  if (size === 0 || size % SIZE_UNIT_BYTES !== 0) command.error('--size must be a multiple of 4M');
  for (const name of names.filter((one) => one in SCENARIOS)) {
    if ((before ?? json) !== undefined)
      command.error(`${name} supports neither --before nor --json`);
    if (publish && name !== 'guest')
      command.error(`${name} does not support --publish. Copy its figures to the page manually`);
  }
}

checkOptions();
try {
  if (!options.render) await measure();
  if (options.render ?? options.publish) render();
} catch (error) {
  console.error(`bench: ${formatError(error)}`);
  process.exitCode ??= 1;
}
