/** What to type next: the end of the line that says what went wrong. Nowhere else is guessed what was meant. */
import { resolve } from 'node:path';
import type { Command } from 'commander';
import { CommanderError } from 'commander';
import { ControlError, EXIT } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { CommandContext, getFirstExample } from '../context.ts';
import { formatHealth } from '../format/health.ts';

/** Words of mdadm, zpool and lvm, and ours in another order: all that fit, one after the other. */
const COMMAND_REWRITES: readonly (readonly [RegExp, string])[] = [
  [/^--(?=[a-z])/, ''],
  [/^(leg )?(rm|delete|destroy|stop)\b/, '$1remove'],
  [/^(list|devices)\b/, 'ls'],
  [/^(show|detail|ls(?= \w))\b/, 'status'],
  [/^(grow|extend|expand)\b/, 'resize'],
  [/^check\b/, 'scrub'],
  [/^(mount|map|connect)\b/, 'attach'],
  [/^(umount|unmount|unmap|disconnect)\b/, 'detach'],
  [/^(?!leg )(\S+) (status|scrub|resize|attach|detach|remove)\b/, '$2 $1'],
  [/^leg (\S+) (add|fail|remove|re-add|replace)\b/, 'leg $2 $1'],
  [/^(add|fail|re-add|replace|remove (?=\S+ [^\s-]))/, 'leg $1'],
  // A path is no name of a device.
  [/^leg (\S+) (\S*[./]\S*) ([^\s./]+)$/, 'leg $1 $3 $2'],
  [/^(?:assemble|examine) ([^\s./]+)$/, 'status $1'],
  [/^verify ([^\s./]+)$/, 'scrub $1'],
  [/^create ([^\s-]\S*) (?:mirror )?(?=[^\s-])/, 'create $1 --mirror '],
  [/^(attach \S+) (\/(?!dev\/)\S*)$/, '$1 /dev/nbd0 && mount /dev/nbd0 $2'],
  [/( \d+) (?=[KMGT]\b)/, '$1'],
];

/** Where an example says more than the complaint. */
const ERRORS_NEEDING_EXAMPLE = new Set([
  'commander.excessArguments',
  'commander.missingArgument',
  'commander.optionMissingArgument',
  'commander.unknownOption',
]);

/** To be put behind the reason; empty: that says all. */
export async function suggestNextStep(error: unknown, program: Command): Promise<string> {
  const isUsage = error instanceof CommanderError;
  if (!isUsage && !(error instanceof ControlError)) return '';
  const exit = isUsage ? EXIT.USAGE : error.exit;
  const typed = program.args.join(' ').trim();
  const corrected = COMMAND_REWRITES.reduce(
    (line, [from, to]) => line.replace(from, to),
    typed,
  ).trim();
  if (corrected !== typed && (exit === EXIT.USAGE || exit === EXIT.NOT_FOUND)) {
    return `. Did you mean: dmio ${corrected}`;
  }
  const refusal = isUsage ? undefined : error.refusal;
  // Forcing would keep the data on the source leg, so the way to start empty is to erase its signature.
  if (refusal?.code === 'leg-has-data' && refusal.isSource) {
    return `. To erase the existing data instead, run: wipefs -a ${shellQuote(refusal.leg)}`;
  }
  if (!isUsage) return suggestFromStatus(error, program);
  return ERRORS_NEEDING_EXAMPLE.has(error.code)
    ? `. Example: ${getFirstExample(findSubcommand(program))}`
    : '';
}

function findSubcommand(program: Command): Command {
  return program.args.reduce(
    (command, word) => command.commands.find((item) => item.name() === word) ?? command,
    program,
  );
}

/** Which devices and legs there are, and what is to be done first. */
async function suggestFromStatus(
  { code, refusal }: ControlError,
  program: Command,
): Promise<string> {
  const { args } = program;
  if (!['no-device', 'no-leg', 'busy', 'would-lose-data'].includes(code)) return '';
  const devices = await new CommandContext(program).call('status', {}).then(
    (report) => report.devices,
    () => [],
  );
  const paths = args.map((word) => resolve(word));
  const hasNamedLeg = ({ legs }: DeviceStatus): boolean =>
    legs.some(({ leg }) => paths.includes(leg));
  const device = devices.find(({ name }) => args.includes(name));
  const owner = devices.find(hasNamedLeg);
  if (device === undefined) {
    if (owner !== undefined) return `. That path is a leg of device ${owner.name}`;
    if (code !== 'no-device') return '';
    return devices.length === 0
      ? '. There are no devices'
      : `. Existing devices: ${joinField(devices, 'name')}`;
  }
  if (refusal?.code === 'unknown-leg') return `. Its legs are: ${joinField(device.legs, 'leg')}`;
  const isLoss = code === 'would-lose-data' && /^leg (fail|remove)/.test(args.join(' '));
  return isLoss ? `. ${formatHealth(device)}` : '';
}

function joinField<K extends string>(
  items: readonly Readonly<Record<K, string>>[],
  key: K,
): string {
  return items.map((item) => item[key]).join(', ');
}
