// The entry point of `npm run bench`. README.md in this directory describes its use.
import { resolve } from 'node:path';
import { Argument, Command, Option } from 'commander';

import { parseCountOption, parseSizeOption } from '../../cli/client/context.ts';
import { ensureRequirements } from '../support/requirements.ts';
import { PEERS } from './candidates.ts';
import { compareBuilds, renderBuildComparison } from './compare-builds.ts';
import { measureDiskModels } from './disk-models/measure.ts';
import { formatError } from './format.ts';
import { measureKernelPath } from './kernel-path/measure.ts';
import { measureManyMirrors } from './many.ts';
import { measureMoves } from './move.ts';
import { renderDiskBlocks, renderKernelPathBlocks, renderPublished } from './published/page.ts';
import { describeRun, publishResults } from './published/results.ts';
import { SECTION_IDS, type SectionId } from './results.ts';
import { withRunContext } from './run-context.ts';
import { SECTIONS, type SectionContext } from './sections.ts';
import { renderSection } from './tables.ts';

const MIB = 2 ** 20;
const SIZE_UNIT_BYTES = 4 * MIB;
const DEFAULT_ROUNDS = 3;
const DEFAULT_AB_ROUNDS = 12;
const PUBLISHED_SCENARIOS = ['kernel-path', 'disk-models'];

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
  'kernel-path': async () => {
    const kernelPath = { ...describeRun(), ...(await measureKernelPath(options)) };
    printBlocks(renderKernelPathBlocks(kernelPath));
    if (options.publish) publishResults({ kernelPath });
  },
  'disk-models': async () => {
    const diskModels = { ...describeRun(), ...(await measureDiskModels(options)) };
    printBlocks(renderDiskBlocks(diskModels));
    if (options.publish) publishResults({ diskModels });
  },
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
      'for disks, filesystems, pair, peers, options, kernel-path and disk-models: run only these workloads',
    )
      .argParser((text) => text.split(','))
      .conflicts('publish'),
  )
  .addOption(
    new Option('--stacks <LIST>', 'for kernel-path and disk-models: run only these stacks')
      .argParser((text) => text.split(','))
      .conflicts('publish'),
  )
  .option('--before <DIST>', 'compare this build with the build in DIST')
  .option(
    '--publish',
    'store the results in docs/, and update the page (default: kernel-path and disk-models)',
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
  stacks?: readonly string[];
  before?: string;
  publish?: true;
  render?: true;
}>();
const defaultNames = options.publish ? PUBLISHED_SCENARIOS : ['peers'];
const names = command.args.length === 0 ? defaultNames : command.args;
const rounds =
  options.rounds ?? (options.before === undefined ? DEFAULT_ROUNDS : DEFAULT_AB_ROUNDS);

function printBlocks(blocks: Readonly<Record<string, string>>): void {
  for (const text of Object.values(blocks)) console.log(`\n${text}`);
}

/**
 * Measures and prints the sections. If a section fails, the others still run.
 * @throws Error at the end if a section failed or was interrupted.
 */
async function measureSections(context: SectionContext, ids: readonly SectionId[]): Promise<void> {
  const missing = new Set(ids);
  for (const id of ids) {
    if (context.signal.aborted) break;
    console.error(`section ${id}`);
    try {
      console.log(`\n${renderSection(await SECTIONS[id](context), id)}\n`);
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
  const { seconds, size: sizeBytes, before, workloads: only } = options;
  const ids = SECTION_IDS.filter((id) => names.includes(id));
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

/** Exits with a usage error if an option is out of range or would be ignored. */
function checkOptions(): void {
  const { seconds, size, before, publish } = options;
  if (rounds < 1 || !(seconds > 0)) command.error('--rounds and --seconds must be above 0');
  if (size === 0 || size % SIZE_UNIT_BYTES !== 0) command.error('--size must be a multiple of 4M');
  for (const name of names) {
    if (before !== undefined && name in SCENARIOS)
      command.error(`${name} does not support --before`);
    if (publish && !PUBLISHED_SCENARIOS.includes(name))
      command.error(`${name} does not support --publish, because the page does not show it`);
  }
}

checkOptions();
try {
  if (!options.render) await measure();
  if (options.render ?? options.publish) renderPublished();
} catch (error) {
  console.error(`bench: ${formatError(error)}`);
  process.exitCode ??= 1;
}
