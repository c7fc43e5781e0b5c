// `dmio clients` lists the NBD clients of a device, and controls which of them may write.

import { Option, type Command } from 'commander';
import type { ClientsReport } from '../../core/control/clients.ts';
import { escapeControlChars } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../client/context.ts';
import { formatColumns } from '../format/text.ts';

interface ClientsOptions {
  readonly admitOne?: boolean;
  readonly forget?: boolean;
}

/** Registers `dmio clients`, which prints one line for each client. */
export function addClients(program: Command): void {
  const command = program
    .command('clients')
    .summary('list the NBD clients of a device')
    .description(
      reflow(`
        List the processes and hosts that have a device or one of its snapshots open.

        A writer that lost its connection in a restart of the daemon is listed as "expected", because QEMU
        reconnects only at its next request. Like a connected client, an expected client prevents a rollback,
        a restore and the removal of the device, and keeps other writers out of an exclusive device. It stays
        listed until it has reconnected and closed the device, or until its local process has exited.
      `),
    )
    .argument('<NAME>', 'name of the device')
    .option(
      '--admit-one',
      'let one further client open an exclusive device for writing within 60 seconds, for a live migration',
    )
    .addOption(
      new Option(
        '--forget',
        'forget the expected clients and those of hosts that do not answer, and cancel --admit-one; use this only if those clients will not return',
      ).conflicts('admitOne'),
    );
  withExample(command, 'dmio clients vm1', 'dmio clients vm1 --admit-one');
  command.action(async (name: string, { admitOne, forget }: ClientsOptions) => {
    const context = new CommandContext(command);
    const action = admitOne === true ? 'admit-one' : forget === true ? 'forget' : 'list';
    const report = await context.call('clients', { name, action });
    const isNeedless = admitOne === true && !report.exclusive;
    const notes = isNeedless ? [`${name} is not exclusive, and admits every writer.`] : [];
    context.print(report, [...formatClients(report), ...notes]);
  });
}

function formatClients({
  name,
  exclusive,
  admitsOneForMs,
  server,
  ...own
}: ClientsReport): string[] {
  const merge = (key: 'clients' | 'forgotten') => [
    ...own[key],
    ...(server?.[key] ?? []).map((client) => ({
      ...client,
      description: `on host ${server?.host}: ${client.description}`,
    })),
  ];
  const [clients, forgotten] = [merge('clients'), merge('forgotten')];
  const unknown = server?.error
    ? [`The clients on host ${server.host} are unknown: ${server.error}.`]
    : [];
  // Escape control characters, because a client chooses its command name.
  const rows = clients.map(({ description, readOnly, state, connections, export: exported }) => [
    escapeControlChars(description),
    exported,
    readOnly ? 'read-only' : 'read-write',
    state,
    String(connections),
  ]);
  const admission = `, but admits one further writer within ${Math.ceil(admitsOneForMs / 1000)} seconds`;
  return [
    ...forgotten.map(({ description }) => `Forgot ${escapeControlChars(description)}.`),
    ...(rows.length === 0
      ? [`${name} has no clients${unknown.length > 0 ? ' on this host' : ''}.`]
      : formatColumns([['CLIENT', 'EXPORT', 'ACCESS', 'STATE', 'CONNECTIONS'], ...rows])),
    ...unknown,
    ...(exclusive ? [`${name} is exclusive${admitsOneForMs > 0 ? admission : ''}.`] : []),
  ];
}
