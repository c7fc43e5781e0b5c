/*
 * The `dmio leg` subcommands, which change the legs of a running RAID 1 mirror. Each subcommand
 * makes leg paths absolute, asks the daemon to make the change, and
 * prints the result.
 */

import type { Command } from 'commander';
import type { LegAddReport, LegReport } from '../../core/control/status.ts';
import { fallBackOn } from '../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import { formatBytes } from '../../core/base/units.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shell } from '../../core/control/shell-quote.ts';
import {
  resolveLegPath,
  CommandContext,
  resolveLegOrIndex,
  withExample,
} from '../client/context.ts';
import { formatHealthBlock } from '../format/health.ts';
import { colorize } from '../terminal/color.ts';
import { getColumns } from '../terminal/screen.ts';

interface NewLegOptions {
  writeMostly?: boolean;
  create?: boolean;
  /** Overwrites the leg even if it contains a filesystem or other data. */
  force?: boolean;
}

type ReAddOptions = Pick<NewLegOptions, 'create' | 'force'>;

const NAME_ARGUMENT = ['<NAME>', 'name of the mirror'] as const;
const EXISTING_LEG_HELP = 'path, URI or index of the leg, as shown by "dmio status"';
const NEW_LEG_HELP = reflow(`
  the new leg: a file, block device or NBD URI, large enough for the data and any internal
  metadata
`);

/** Registers `dmio leg` and its subcommands `add`, `fail`, `remove`, `re-add` and `replace`. */
export function addLeg(program: Command): void {
  const leg = program
    .command('leg')
    .summary('add, fail, remove, re-add or replace a leg')
    .description(
      reflow(`
        Manage the legs of a running mirror, like the manage mode of mdadm. A leg is one copy of the
        mirror's data. The mirror stays online during all of these operations.
      `),
    );
  withExample(
    leg,
    'dmio leg add data /srv/c.img',
    'dmio leg replace data /srv/a.img /srv/new.img',
    'dmio leg re-add data 1',
  );
  addLegAdd(leg);
  addLegFail(leg);
  addLegRemove(leg);
  addLegReAdd(leg);
  addLegReplace(leg);
}

function addLegAdd(leg: Command): void {
  const command = leg
    .command('add')
    .summary('add a new leg to a mirror')
    .description(
      reflow(`
        Add a leg to a mirror. A full resync overwrites the new leg in the background, and the leg provides
        redundancy once it is in sync. To wait for that, run "dmio wait NAME --in-sync".
      `),
    )
    .argument(...NAME_ARGUMENT)
    .argument('<LEG>', NEW_LEG_HELP);
  withNewLegOptions(command);
  withExample(
    command,
    'dmio leg add data /srv/c.img',
    'dmio leg add data /srv/c.img --create',
    'dmio leg add data /mnt/slow/d.img --write-mostly',
  );
  command.action(async (name: string, legArg: string, options: NewLegOptions) => {
    const context = new CommandContext(command);
    const report = await context.call('leg-add', { name, leg: resolveLegPath(legArg), ...options });
    await printLegAdded(context, report);
  });
}

function addLegFail(leg: Command): void {
  const command = leg
    .command('fail')
    .summary('mark a leg as failed')
    .description(
      reflow(`
        Mark a leg as failed, like mdadm --fail. The mirror stops using the leg and tracks the regions
        that are written from then on, so that a later re-add copies only those regions. A leg that was
        failed manually is not re-added automatically; use "dmio leg re-add". The last in-sync leg
        cannot be failed.
      `),
    )
    .argument(...NAME_ARGUMENT)
    .argument('<LEG>', EXISTING_LEG_HELP);
  withExample(command, 'dmio leg fail data /srv/b.img', 'dmio leg fail data 1');
  command.action(async (name: string, legArg: string) => {
    const context = new CommandContext(command);
    const report = await context.call('leg-fail', { name, leg: resolveLegOrIndex(legArg) });
    const note = report.state === 'failed' ? '' : ' and will not be re-added automatically';
    context.print(report, [
      `${formatLegName(report)} is ${report.state}${note}`,
      ...(await fetchHealthLines(name, context)),
    ]);
  });
}

/**
 * Registers `dmio leg remove`, which removes a leg permanently without erasing its data, and then
 * prints the mirror's health. If the daemon cannot close the leg yet because I/O is outstanding,
 * the output says so.
 */
function addLegRemove(leg: Command): void {
  const command = leg
    .command('remove')
    .summary('remove a leg from a mirror permanently')
    .description(
      reflow(`
        Remove a leg from a mirror permanently and close its file or device. The data on the leg is not
        erased. The last in-sync leg cannot be removed. To take a leg offline temporarily, use "dmio leg
        fail" instead.
      `),
    )
    .argument(...NAME_ARGUMENT)
    .argument('<LEG>', EXISTING_LEG_HELP);
  withExample(command, 'dmio leg remove data /srv/b.img', 'dmio leg remove data 1');
  command.action(async (name: string, legArg: string) => {
    const context = new CommandContext(command);
    const report = await context.call('leg-remove', { name, leg: resolveLegOrIndex(legArg) });
    const lines = [`${report.name}: ${report.leg} was removed`];
    if (!report.isReleased)
      lines.push('The leg will be closed when its outstanding I/O completes.');
    context.print(report, [
      ...lines,
      ...report.warnings,
      ...(await fetchHealthLines(name, context)),
    ]);
  });
}

async function fetchHealthLines(name: string, context: CommandContext): Promise<readonly string[]> {
  const { devices } = await context.call('status', { name });
  return colorize(devices.flatMap((device) => formatHealthBlock(device, getColumns())));
}

/**
 * Registers `dmio leg re-add`, which returns a failed, missing or stale leg to the mirror. The
 * command prints how much data must be copied, and does not wait for the resync.
 */
function addLegReAdd(leg: Command): void {
  const command = leg
    .command('re-add')
    .summary('return a failed, missing or stale leg to a mirror')
    .description(
      reflow(`
        Return a failed, missing or stale leg to a mirror, like mdadm --re-add. If possible, a bitmap
        resync copies only the regions that were written while the leg was out of the mirror. Otherwise
        the leg gets a full resync.

        By default the daemon re-adds legs automatically, except for legs that were failed manually.
      `),
    )
    .argument(...NAME_ARGUMENT)
    .argument('<LEG>', EXISTING_LEG_HELP)
    .option(
      '--create',
      'create the leg file if it no longer exists; the leg then gets a full resync',
    )
    .option('--force', 'overwrite the leg even if it now contains other data');
  withExample(command, 'dmio leg re-add data /srv/b.img', 'dmio leg re-add data 1');
  command.action(async (name: string, legArg: string, options: ReAddOptions) => {
    const context = new CommandContext(command);
    const args = { name, leg: resolveLegOrIndex(legArg), ...options };
    const report = await context.call('leg-re-add', args).catch((error: unknown) => {
      if (!isControlError(error) || error.code !== 'io') throw error;
      const next = shell`To see what to do next, run: dmio status ${name}`;
      throw new ControlError(error.code, `${error.message}. ${next}`, error.refusal);
    });
    context.print(report, [
      `${formatLegName(report)} is ${report.state}${formatBytesToCopy(report)}`,
    ]);
  });
}

function addLegReplace(leg: Command): void {
  const command = leg
    .command('replace')
    .summary('replace a leg with a new one')
    .description(
      reflow(`
        Add the leg NEW, resync it in the background, and remove the leg OLD when NEW is in sync. If OLD
        is still working, it stays in use until then, so redundancy is not reduced during the
        replacement. NEW may have the same name as OLD if OLD has failed or is missing.
        If NEW fails too, repeat the command with another disk, which also removes the failed one.

        If OLD and NEW are the same plain disk, the disk leaves the mirror and is rewritten with a label.
        That needs another leg that is in sync, and takes a full resync.
      `),
    )
    .argument(...NAME_ARGUMENT)
    .argument('<OLD>', EXISTING_LEG_HELP)
    .argument('<NEW>', NEW_LEG_HELP);
  withNewLegOptions(command);
  withExample(
    command,
    'dmio leg replace data /srv/a.img /srv/new.img && dmio wait data --in-sync',
    'dmio leg replace data 0 /srv/new.img --create',
  );
  command.action(async (name: string, old: string, legArg: string, options: NewLegOptions) => {
    const context = new CommandContext(command);
    const report = await context.call('leg-replace', {
      name,
      old: resolveLegOrIndex(old),
      leg: resolveLegPath(legArg),
      ...options,
    });
    await printLegAdded(context, report);
  });
}

function withNewLegOptions(command: Command): void {
  command
    .option('--write-mostly', 'read from the new leg only if no other leg can serve the read')
    .option('--create', 'create the leg file with the required size if it does not exist')
    .option(
      '--force',
      'use the leg even if it contains a filesystem or other data, which is overwritten',
    );
}

/** Prints the report, with a warning if the legs that will remain share a disk. An inactive leg might hang. */
async function printLegAdded(context: CommandContext, added: LegAddReport): Promise<void> {
  // The leg has been added, so the command must not fail here.
  const status = await context
    .call('status', { name: added.name })
    .catch(fallBackOn(isControlError, null));
  const legs = (status?.devices[0]?.legs ?? [])
    .filter(
      ({ leg, state }) => leg !== added.replaces && (state === 'in-sync' || state === 'resyncing'),
    )
    .map(({ leg }) => leg);
  const { describeSharedDisks } = await import('../local/tools/disks.ts');
  const shared = describeSharedDisks(legs).map((text) => `warning: ${text}`);
  const report = { ...added, warnings: [...added.warnings, ...shared] };
  context.print(report, formatLegAdded(report));
}

function formatLegAdded(report: LegAddReport): string[] {
  const createdLines = report.isCreated ? [`created ${report.leg}`] : [];
  const old =
    report.replaces === null
      ? ''
      : `; ${report.replaces} will be removed when the new leg is in sync`;
  return [
    ...createdLines,
    `${formatLegName(report)} is ${report.state}${formatBytesToCopy(report)}${old}`,
  ].concat(report.warnings);
}

function formatLegName({ name, index, leg }: LegReport): string {
  return `${name}: leg ${index} (${leg})`;
}

function formatBytesToCopy({ outOfSyncBytes, state }: LegReport): string {
  if (outOfSyncBytes === 0) return '';
  const isDone = state === 'in-sync';
  return `, ${formatBytes(outOfSyncBytes)} ${isDone ? 'copied' : 'to copy'}`;
}
