/*
 * `dmio reload` loads a new device-mapper table for a device, like `dmsetup reload`. The table
 * takes effect at the next `dmio resume`.
 */

import { readFileSync } from 'node:fs';
import type { Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, TABLE_HELP, withExample } from '../context.ts';

/**
 * Registers `dmio reload` and its alias `dmio load`. `--table -` reads the table from standard
 * input. The request includes the working directory, so that the daemon can resolve relative paths
 * in the table. The command prints nothing on success, except with `--json`.
 */
export function addReload(program: Command): void {
  const command = program
    .command('reload')
    .alias('load')
    .summary('load a new table for a device')
    .description(
      reflow(`
        Validate a table and load it as the inactive table of a device, like dmsetup reload. The device
        keeps using its active table until you run "dmio resume". To discard the loaded table, run "dmio
        clear". Neither table may contain a mirror. To change a mirror, use "dmio resize", "dmio leg" or
        "dmio set", or remove the device and create it again.
      `),
    )
    .argument('<NAME>', 'name of the device')
    .requiredOption('--table <TABLE>', TABLE_HELP)
    .option('--force', 'activate the table even if the active table cannot be flushed');
  withExample(
    command,
    "dmio reload data --table '0 2048 linear /srv/a.img 0' && dmio resume data",
    'dmio table data | sed s/b.img/c.img/ | dmio reload data --table -',
  );
  command.action(async (name: string, options: { table: string; force?: boolean }) => {
    const context = new CommandContext(command);
    const { table, force } = options;
    const report = await context.call('reload', {
      name,
      table: table === '-' ? readFileSync(0, 'utf8') : table,
      cwd: process.cwd(),
      force,
    });
    context.print(report, []);
  });
}
