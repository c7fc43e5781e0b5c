/*
 * `dmio assemble` asks the daemon to start an existing RAID 1 mirror from the metadata on its legs
 * (the files or devices that each hold one copy of the data). Only a mirror with the native log,
 * which is dmiod's own format for the superblock and the write-intent bitmap, has such metadata.
 */

import type { Command } from 'commander';
import { formatBytes } from '../../core/base/units.ts';
import { formatPeerLossMessage } from '../../core/control/on-peer-loss.ts';
import { reflow } from '../../core/control/reflow.ts';
import {
  resolveLegPath,
  CommandContext,
  collectLegsOption,
  createEpochOption,
  withExample,
} from '../context.ts';
import {
  addLayoutFlags,
  addOptionFlags,
  readOptionFlags,
  toLayoutArgs,
  type LayoutFlags,
} from '../device-options.ts';

interface AssembleOptions extends LayoutFlags {
  name?: string;
  /** Skips legs that are damaged or belong to another mirror, instead of failing. */
  force?: boolean;
  /** False with `--no-restart`: the daemon does not start the mirror again after a restart. */
  restart: boolean;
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
        changed. The mirror must use the native log.

        The legs may be given in any order. If some are missing, the mirror starts degraded. The command
        refuses to start the mirror if all of the given legs are known to be stale, or if they have
        diverged (split brain).

        The safety options, such as --verify-reads and --on-peer-loss, and the write-mostly legs come from
        the metadata. Every option of "dmio create" is accepted as an override. --size, --log and
        --region-size must match the mirror, and --assume-clean is refused if a leg needs a resync. With
        --read-only, reads are not verified against the checksums.
      `),
    )
    .argument('<LEG...>', 'the available legs of the mirror', collectLegsOption)
    .option(
      '--name <NAME>',
      'device and NBD export name (default: the name stored in the metadata)',
    )
    .option(
      '--force',
      'skip legs that are damaged or do not belong to the mirror, instead of failing, and accept metadata that needs more than 256 MiB of memory',
    )
    .option(
      '--no-restart',
      'do not start the mirror again when the daemon restarts; for mirrors that a cluster manager controls',
    );
  addLayoutFlags(command);
  addOptionFlags(command);
  command.addOption(createEpochOption());
  withExample(
    command,
    'dmio assemble /srv/a.img /srv/b.img',
    'dmio assemble /srv/b.img --name rescue',
    'dmio assemble /dev/sdb /dev/sdc --metadata external:/srv/meta',
  );
  command.action(async (legs: string[], options: AssembleOptions) => {
    const context = new CommandContext(command);
    const report = await context.call('assemble', {
      legs: legs.map(resolveLegPath),
      name: options.name,
      force: options.force,
      restart: options.restart,
      epoch: options.epoch,
      ...toLayoutArgs(options),
      options: readOptionFlags(options),
    });
    const size = formatBytes(report.sizeBytes);
    const notInSync = report.legs.filter(({ state }) => state !== 'in-sync');
    context.print(report, [
      `${report.name}  ${size}  ${report.state}  ${report.uri ?? 'no URI'}`,
      ...notInSync.map(
        ({ leg, state, reason }) => `${leg} is ${state}${reason === null ? '' : `: ${reason}`}`,
      ),
      ...report.leftOut.map((leg) => `${leg} was skipped: it is not a usable leg of this mirror`),
      ...(report.waitsFor.length > 0 ? [formatPeerLossMessage(report)] : []),
    ]);
  });
}
