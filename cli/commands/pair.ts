import type { Command } from 'commander';
import { oneLine } from '../../core/control/error.ts';
import type { Pair, PairSide } from '../../core/control/pair.ts';
import { shellWord } from '../../core/control/shell-word.ts';
import { Context, withExample } from '../context.ts';
import { columns } from '../text.ts';

export function addPair(program: Command): void {
  const command = program
    .command('pair')
    .description('a mirror on two hosts: both sides, who serves, who may take over')
    .argument('[NAME]', 'the mirror, here or on the other host (default: all)');
  withExample(command, 'dmio pair');
  command.action(async (name: string | undefined) => {
    const context = new Context(command);
    const report = await context.call('pair', { name });
    const lines = report.pairs.flatMap((pair) => [
      sentenceOf(pair),
      ...columns(pair.sides.map(rowOf), '  '),
    ]);
    // Names of legs come from their metadata.
    context.print(report, lines.length === 0 ? [NONE] : lines.map(oneLine));
  });
}

const NONE = 'No pair: no mirror here has a leg on another host, and none there has one here.';

function sentenceOf({ name, host, served, waitsFor, sides }: Pair): string {
  const nameOf = ({ leg, host: at, isHere }: PairSide): string =>
    isHere || at === null || (served === 'here' && at === host) ? leg : at;
  const wanted = sides
    .filter(({ leg }) => waitsFor.includes(leg))
    .map(nameOf)
    .join(' and ');
  if (served === 'there') return `${name} is served by ${host}.`;
  if (served === 'nowhere') {
    const waits = wanted === '' ? '' : ` It waits for ${wanted}, which may have newer data.`;
    return `${name} is not served, as far as this host can see; ${host} served it last.${waits}`;
  }
  if (wanted === '') return `${name} is served by this host, ${host}.`;
  const way = `When that host is fenced: dmio confirm-fenced ${shellWord(name)}`;
  return `${name} is on this host, ${host}, and its clients wait for ${wanted}. ${way}`;
}

function rowOf({ leg, host, state, isHere, mayTakeOver }: PairSide): readonly string[] {
  const unknown = 'may take over if no other went on alone';
  const may = mayTakeOver === true ? 'may take over' : 'may not take over';
  return [isHere ? 'here' : 'there', host ?? '-', state, mayTakeOver === null ? unknown : may, leg];
}
