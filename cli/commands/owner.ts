/*
 * `dmio owner` shows and clears the owner of an export, which is the mirror that uses the export as
 * a leg.
 */

import type { Command } from 'commander';
import { escapeControlChars } from '../../core/control/error.ts';
import type { ExportOwnerStatus } from '../../core/control/owner.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { CommandContext, withExample } from '../client/context.ts';

interface OwnerOptions {
  readonly clear?: boolean;
  readonly force?: boolean;
  readonly acceptDataLoss?: boolean;
  readonly resetEpoch?: boolean;
}

/** Registers `dmio owner`, which prints one line for each export. */
export function addOwner(program: Command): void {
  const command = program
    .command('owner')
    .summary('show or clear the mirror that owns an export')
    .description(
      reflow(`
        Show which mirror uses an export of this daemon as a leg. That mirror owns the export, and all
        other clients can only read it, even while the mirror is stopped or disconnected.

        A mirror releases the export when the mirror or the leg is removed. Use --clear only if that did
        not happen, for example because the mirror's host is permanently lost. The former owner can
        then use the export again only after dmio assemble or dmio leg re-add --force.
        Clearing a connected owner counts as a takeover, which stops that mirror unless it has two local
        legs. To take one leg out of a running mirror, use dmio leg remove on the mirror's host instead.
      `),
    )
    .argument('[NAME]', 'name of an exported device (default: all that have had an owner)')
    .option('--clear', 'take the export away from its owner, and make it writable for all clients')
    .option('--force', 'with --clear, disconnect an owner that is still connected')
    .option(
      '--accept-data-loss',
      'with --clear, forget that the leg is outdated, so that its mirror can start without the newer writes',
    )
    .option(
      '--reset-epoch',
      'with --clear, also forget the writer epoch, which lets former owners claim the export; works for a removed device too',
    );
  withExample(command, 'dmio owner', 'dmio owner disk --clear');
  command.action(async (name: string | undefined, options: OwnerOptions) => {
    const { clear = false, force, acceptDataLoss, resetEpoch } = options;
    if (clear && name === undefined) command.error('error: --clear needs the name of a device');
    if (!clear && (force ?? acceptDataLoss ?? resetEpoch) === true) {
      command.error(
        'error: --force, --accept-data-loss and --reset-epoch can be used only with --clear',
      );
    }
    const context = new CommandContext(command);
    const report =
      clear && name !== undefined
        ? await context.call('clear-owner', { name, force, acceptDataLoss, resetEpoch })
        : await context.call('owner', { name });
    // Escape control characters, because the host name comes from a client.
    const lines = report.exports.map(formatOwner).map(escapeControlChars);
    context.print(report, lines.length > 0 ? lines : ['No export has an owner.']);
  });
}

function formatOwner({ name, state, host, epoch }: ExportOwnerStatus): string {
  const suffix = epoch === null ? '' : ` (writer epoch ${epoch})`;
  if (state === 'unowned') return `${name} has no owner${suffix}.`;
  const owned = `${name} is owned by a mirror on ${host ?? ''}${suffix}, which is ${state}.`;
  if (state === 'connected') return owned;
  return `${owned} If that mirror no longer exists, run: dmio owner ${shellQuote(name)} --clear`;
}
