// `dmio assemble` asks the daemon to start an existing mirror from its metadata.

import type { Command } from 'commander';
import { formatBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { formatPeerLossMessage } from '../../core/control/device-text.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { AssembleReport } from '../../core/control/status.ts';
import { findLegUser, listLegUsers } from '../client/leg-users.ts';
import {
  resolveLegPath,
  CommandContext,
  collectLegsOption,
  createEpochOption,
  withExample,
} from '../client/context.ts';
import { toShownState } from '../format/text.ts';
import {
  addLegFlags,
  addOptionFlags,
  readOptionFlags,
  toLegArgs,
  type LegFlags,
} from './device-options.ts';

const EXAMPLES = [
  'dmio assemble /srv/a.img /srv/b.img',
  'dmio assemble --scan',
  'dmio assemble /srv/b.img --degraded --name rescue',
] as const;

interface AssembleOptions extends LegFlags {
  name?: string;
  scan?: boolean;
  adopt?: string;
  degraded?: boolean;
  /** Skips legs that are damaged or belong to another mirror, instead of failing. */
  force?: boolean;
  /** False with `--no-memory-limit`. */
  memoryLimit: boolean;
  epoch?: number;
}

/**
 * Registers `dmio assemble`. The command prints the mirror's state and NBD URI, the legs that are
 * not in sync or were skipped, and a notice if I/O is suspended while the mirror waits for a remote
 * leg.
 */
export function addAssemble(program: Command): void {
  const command = program
    .command('assemble')
    .summary('start an existing mirror from its legs')
    .description(
      reflow(`
        Start an existing mirror from the metadata on its legs, like mdadm --assemble. Use this command
        after "dmio remove", after moving the legs to another host, or when the paths of the legs have
        changed.

        The legs may be given in any order. Name every leg that was in sync, because a host that has no
        record of the mirror cannot tell whether an absent leg has newer data. The command also
        refuses to start the mirror if all of the given legs are known to be stale, or if they have
        diverged (split brain).

        With --scan, the command searches all block devices, or the given files and directories. A mirror
        is not started if one of its in-sync legs is a file or an NBD export that the search did not
        find, because that leg may be in use elsewhere.

        The safety options, such as --verify-reads and --on-peer-loss, and the write-mostly legs come from
        the metadata. The options of this command override them. With
        --read-only, the legs are checked and reads are verified as usual, but nothing is repaired.
      `),
    )
    .argument(
      '[LEG...]',
      'the available legs of the mirror; with --scan, the files, disks or directories to search',
      collectLegsOption,
    )
    .option('--scan', 'find legs by their superblocks, and start every mirror that is not running')
    .option(
      '--name <NAME>',
      'device and NBD export name (default: the name stored in the metadata)',
    )
    .option(
      '--degraded',
      'start although an in-sync leg is absent, like mdadm --run; gives up any writes that only that leg has',
    )
    .option(
      '--force',
      'skip legs that are damaged or do not belong to the mirror, instead of failing; implies --degraded and --no-memory-limit',
    )
    .option(
      '--adopt <LEG>',
      'keep the content of this leg, including changes made outside dmiod; overwrites the other legs, computes new checksums, and can drop all snapshots. Stop a running mirror first, with dmio remove',
      resolveLegPath,
    )
    .option('--no-memory-limit', 'accept metadata that needs more than 256 MiB of memory');
  addLegFlags(command);
  addOptionFlags(command);
  command.addOption(createEpochOption());
  withExample(command, ...EXAMPLES);
  command.action(async (legArgs: string[] | undefined, options: AssembleOptions) => {
    const context = new CommandContext(command);
    const legs = (legArgs ?? []).map(resolveLegPath);
    if (options.scan === true) {
      if (options.name !== undefined) command.error('error: --scan cannot be used with --name');
      if (options.adopt !== undefined) command.error('error: --scan cannot be used with --adopt');
      await assembleAll(context, legs, options);
      return;
    }
    if (legs.length === 0) {
      const code = 'commander.missingArgument';
      command.error("error: missing required argument 'LEG', or --scan", { code });
    }
    const report = await assemble(context, legs, options);
    context.print(report, formatReport(report, options));
  });
}

function assemble(
  context: CommandContext,
  legs: string[],
  options: AssembleOptions,
): Promise<AssembleReport> {
  return context.call('assemble', {
    legs,
    name: options.name,
    force: options.force,
    degraded: options.degraded,
    adopt: options.adopt,
    limitsMemory: options.memoryLimit ? undefined : false,
    epoch: options.epoch,
    ...toLegArgs(options),
    options: readOptionFlags(options),
  });
}

async function assembleAll(
  context: CommandContext,
  places: readonly string[],
  options: AssembleOptions,
): Promise<void> {
  const { scanForMirrors } = await import('../local/tools/scan.ts');
  const users = await listLegUsers(context);
  const attached = users.flatMap(({ device }) => device.attached);
  const { mirrors, unreadable } = await scanForMirrors(places, attached);
  if (mirrors.length === 0) {
    const where = places.length === 0 ? 'on any block device' : `in ${places.join(', ')}`;
    const hint = unreadable[0] ?? 'To search for leg files, run: dmio assemble --scan DIRECTORY';
    throw new ControlError('no-leg', `no leg was found ${where}. ${hint}`);
  }
  const assembled: AssembleReport[] = [];
  const inUse: string[] = [];
  const errors: ControlError[] = [];
  for (const { name, legs, unsearched } of mirrors) {
    const running = users.filter(({ device }) => device.state !== 'failed');
    if (legs.some((leg) => findLegUser(running, leg) !== undefined)) {
      inUse.push(name);
      continue;
    }
    try {
      if (unsearched.length > 0) {
        const all = [...legs, ...unsearched].map(shellQuote).join(' ');
        const reason = `the search did not find ${unsearched.join(', ')}`;
        throw new ControlError(
          'no-leg',
          `${reason}. Check these legs, and run: dmio assemble ${all}`,
        );
      }
      assembled.push(await assemble(context, legs, options));
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      errors.push(
        new ControlError(error.code, `cannot start ${name}: ${error.message}`, error.refusal),
      );
    }
  }
  const notes = inUse.map((name) => `${name} is already in use`);
  context.print({ assembled, inUse }, [
    ...assembled.flatMap((report) => formatReport(report, options)),
    ...notes,
  ]);
  const [first] = errors;
  if (first !== undefined)
    throw new ControlError(
      first.code,
      errors.map(({ message }) => message).join('; '),
      first.refusal,
    );
}

function formatReport(report: AssembleReport, { readOnly = false }: AssembleOptions): string[] {
  const size = formatBytes(report.sizeBytes);
  const notInSync = report.legs.filter(({ state }) => state !== 'in-sync');
  return [
    `${report.name}  ${size}  ${report.state}  ${report.uri ?? 'no URI'}`,
    ...notInSync.map(
      ({ leg, state, reason }) =>
        `${leg} is ${toShownState(state, readOnly)}${reason === null ? '' : `: ${reason}`}`,
    ),
    ...report.leftOut.map((leg) => `${leg} was skipped: it is not a usable leg of this mirror`),
    ...(report.waitsFor.length > 0 ? [formatPeerLossMessage(report)] : []),
  ];
}
