/*
 * `dmio pair` shows the RAID 1 mirrors whose legs (copies of the data) are on more than one host.
 * Such a mirror is called a pair, and each leg is a side of the pair. One host serves the mirror,
 * and another host can take over by starting the mirror from its own leg.
 */

import type { Command } from 'commander';
import { escapeControlChars } from '../../core/control/error.ts';
import type { Pair, PairSide } from '../../core/control/pair.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../context.ts';
import { formatColumns } from '../format/text.ts';

/** Registers `dmio pair`, which prints a summary and a table of legs for each pair. */
export function addPair(program: Command): void {
  const command = program
    .command('pair')
    .summary('show the state of mirrors that span two hosts')
    .description(
      reflow(`
        For each mirror that has legs on this host and on another host, show which host is serving the
        mirror, the state of each leg, and whether the mirror can be taken over from that leg without
        losing acknowledged writes. Run this command before a manual takeover. It does not change
        anything.
      `),
    )
    .argument('[NAME]', 'name of a mirror on this host or on the peer (default: all mirrors)');
  withExample(command, 'dmio pair');
  command.action(async (name: string | undefined) => {
    const context = new CommandContext(command);
    const report = await context.call('pair', { name });
    const lines = report.pairs.flatMap((pair) => [
      formatPairSummary(pair),
      ...formatColumns(pair.sides.map(formatSideRow), '  '),
    ]);
    // Escape control characters, because the names come from on-disk metadata and are untrusted.
    context.print(report, lines.length === 0 ? [NO_PAIRS_MESSAGE] : lines.map(escapeControlChars));
  });
}

const NO_PAIRS_MESSAGE = 'No mirrors that span this host and another host were found.';

/**
 * Returns a summary that says whether this host, another host or no host serves the mirror. The
 * summary also names any legs that the mirror is waiting for, using the host name for a remote leg
 * if that name is known. The mirror can be waiting in two situations:
 * - No host serves the mirror, and the awaited leg may have newer data than the local leg.
 * - This host serves the mirror, but has lost the leg and suspended I/O. The summary then tells the
 *   user to fence the other host and run `dmio confirm-fenced`, which resumes I/O.
 */
function formatPairSummary({ name, host, served, waitsFor, sides }: Pair): string {
  const getSideName = ({ leg, host: sideHost, isHere }: PairSide): string =>
    isHere || sideHost === null || (served === 'here' && sideHost === host) ? leg : sideHost;
  const awaited = sides
    .filter(({ leg }) => waitsFor.includes(leg))
    .map(getSideName)
    .join(' and ');
  if (served === 'there') return `${name} is served by ${host}.`;
  if (served === 'nowhere') {
    const waits = awaited === '' ? '' : ` Waiting for ${awaited}, which may have newer data.`;
    return `${name} does not appear to be running on any host. It was last served by ${host}.${waits}`;
  }
  if (awaited === '') return `${name} is served by this host, ${host}.`;
  const advice = `After fencing the peer, run: dmio confirm-fenced ${shellQuote(name)}`;
  return `${name} is on this host, ${host}, but I/O is suspended while waiting for ${awaited}. ${advice}`;
}

/**
 * Returns the table cells for one leg: "local" or "remote", the host, the leg's state, whether a
 * takeover from the leg keeps all acknowledged writes (which can be unknown), and the leg's name.
 */
function formatSideRow({ leg, host, state, isHere, mayTakeOver }: PairSide): readonly string[] {
  const unknown = 'can take over, unless the peer kept writing after it lost this leg';
  const takeoverText = mayTakeOver === true ? 'can take over' : 'cannot take over';
  return [
    isHere ? 'local' : 'remote',
    host ?? '-',
    state,
    mayTakeOver === null ? unknown : takeoverText,
    leg,
  ];
}
