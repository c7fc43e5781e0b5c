/*
 * `dmio zero-superblock` erases the superblock of a leg. The `dmio` process writes to the leg
 * itself, so the command also works without the daemon. Only the daemon can reach a leg on a peer.
 */

import type { Command } from 'commander';
import { fallBackOn } from '../../core/base/expected-errors.ts';
import { ControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { findLegUser, listLegUsers } from '../client/leg-users.ts';
import { resolveLegPath, CommandContext, withExample } from '../client/context.ts';

/** Registers `dmio zero-superblock`, which prints the name of the mirror that the leg belonged to. */
export function addZeroSuperblock(program: Command): void {
  const command = program
    .command('zero-superblock')
    .summary('erase the superblock of a leg and keep its data')
    .description(
      reflow(`
        Erase the superblock of a leg, like mdadm --zero-superblock. The leg becomes an ordinary file or
        disk with the data that it had, and can no longer be assembled. To erase that data too, run
        wipefs -a first.

        A disk with a label loses its protective partition table, so that other programs see a blank disk.
        Its data stays at 1 MiB, where "dmio create --from" and "losetup -o 1M" find it.

        The command refuses a leg that is in use, belongs to a device of the daemon, or has a held
        snapshot that no running mirror has, even with --force. It also works without the daemon.
      `),
    )
    .argument('<LEG>', 'a file, a block device or an NBD URI')
    .option(
      '--force',
      'also erase an invalid or newer superblock, or that of an NBD export whose mirror was not stopped cleanly',
    );
  withExample(command, 'dmio zero-superblock /dev/sdb');
  command.action(async (legArg: string, { force = false }: { force?: boolean }) => {
    const context = new CommandContext(command);
    const leg = resolveLegPath(legArg);
    // The lock on the leg is not enough, because the daemon does not hold every leg of a mirror open.
    const users = await listLegUsers(context).catch((error: unknown) => {
      if (error instanceof ControlError && error.code === 'unreachable') return [];
      throw error;
    });
    const user = findLegUser(users, leg);
    if (user !== undefined) {
      const hint = `Take the leg out of its mirror. To stop the whole device instead, run: dmio remove ${shellQuote(user)}`;
      throw new ControlError('busy', `${leg} is in use as a leg of ${user}. ${hint}`);
    }
    const { zeroSuperblock } = await import('../local/tools/zero-superblock.ts');
    const mirror = await (leg.startsWith('peer://')
      ? context.call('zero-superblock', { leg, force })
      : zeroSuperblock(leg, force, await listStores(context)));
    const owner = mirror === null ? '' : ` of mirror ${mirror}`;
    context.print({ leg, mirror }, [
      `erased the superblock${owner} on ${leg}; the data is unchanged`,
    ]);
  });
}

async function listStores(context: CommandContext) {
  const report = await context.call('snapshot-ls', {}).catch(fallBackOn(['unreachable'], null));
  return report?.devices ?? [];
}
