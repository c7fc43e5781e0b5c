// The flags with which `dmio snapshot create`, `dmio backup` and `dmio replicate` remove old items.

import { InvalidArgumentError, type Command } from 'commander';
import { parseCountOption } from './context.ts';

const PERIODS = { hourly: 'hours', daily: 'days', weekly: 'weeks', monthly: 'months' };

/**
 * Adds `--keep` and the `--keep-*` flags. The parsed options then form a `RetentionPolicy`.
 * @param items the plural noun for the help text, such as "backups"
 */
export function addRetentionOptions(command: Command, items: string): void {
  command.option(
    '--keep <COUNT>',
    `keep the newest COUNT ${items}, and remove those that no --keep option or hold keeps`,
    parseKeepCount,
  );
  for (const [rule, periods] of Object.entries(PERIODS)) {
    const help = `keep the newest one of each of the last COUNT ${periods} that have one`;
    command.option(`--keep-${rule} <COUNT>`, help, parseKeepCount);
  }
}

function parseKeepCount(text: string): number {
  const count = parseCountOption(text);
  if (count === 0) throw new InvalidArgumentError('Expected at least 1.');
  return count;
}
