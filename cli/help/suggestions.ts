/**
 * Suggests what to type next after a `dmio` command has failed. The suggestion is appended to the
 * error message. All guessing about what the user meant is kept in this module, whether the
 * argument parser (commander) or the daemon detected the error.
 */
import { resolve } from 'node:path';
import type { Command } from 'commander';
import { CommanderError } from 'commander';
import { fallBackOn } from '../../core/base/expected-errors.ts';
import { ControlError, EXIT, isControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { CommandContext, getFirstExample } from '../client/context.ts';
import { formatHealth } from '../format/health.ts';

/**
 * Rules that rewrite a mistyped command line into what the user probably meant. The result is not
 * checked, so it can still be invalid. The rules translate verbs from mdadm, zpool and LVM, and
 * reorder dmio's own words. Every matching rule is applied, in order. For example, `leg data fail
 * 1` becomes `leg fail data 1`.
 */
const COMMAND_REWRITES: readonly (readonly [RegExp, string])[] = [
  [/^--(?=[a-z])/, ''],
  [/^(leg )?(rm|delete|destroy|stop)\b/, '$1remove'],
  [/^(list|devices)\b/, 'ls'],
  [/^(show|detail|ls(?= \w))\b/, 'status'],
  [/^(grow|extend|expand)\b/, 'resize'],
  [/^check\b/, 'scrub'],
  [/^(mount|map|connect)\b/, 'attach'],
  [/^(umount|unmount|unmap|disconnect)\b/, 'detach'],
  [/^(?!(?:leg|snapshot) )(\S+) (status|scrub|resize|attach|detach|remove)\b/, '$2 $1'],
  [/^leg (\S+) (add|fail|remove|re-add|replace)\b/, 'leg $2 $1'],
  [/^(add|fail(?!over)|re-add|replace|remove (?=\S+ [^\s-]))/, 'leg $1'],
  // A word with a dot or a slash is probably the path of a leg, and a word without either is
  // probably a device name.
  [/^leg (\S+) (\S*[./]\S*) ([^\s./]+)$/, 'leg $1 $3 $2'],
  [/^(?:assemble|examine) ([^\s./]+)$/, 'status $1'],
  [/^verify ([^\s./]+)$/, 'scrub $1'],
  [/^create ([^\s-]\S*) (?:mirror )?(?=[^\s-])/, 'create $1 --mirror '],
  [/^attach (\S+) (\/(?!dev\/)\S*)$/, 'attach $1 && mount /dev/dmiod/$1 $2'],
  [/( \d+) (?=[KMGT]\b)/, '$1'],
];

const ERRORS_NEEDING_EXAMPLE = new Set([
  'commander.excessArguments',
  'commander.missingArgument',
  'commander.optionMissingArgument',
  'commander.unknownOption',
]);

/**
 * Returns text to append to the error message, starting with ". ", or an empty string if there is
 * no suggestion. The first of these cases that applies supplies the text:
 * 1. After a usage or "not found" error, a corrected command line, if `COMMAND_REWRITES` changes
 *    the line and no argument contains a space.
 * 2. After any other `ControlError`, the result of `suggestFromStatus`, which may query the daemon.
 * 3. After a parser error in `ERRORS_NEEDING_EXAMPLE`, an example of the subcommand.
 */
export async function suggestNextStep(error: unknown, program: Command): Promise<string> {
  const isParserError = error instanceof CommanderError;
  if (!isParserError && !(error instanceof ControlError)) return '';
  const exit = isParserError ? EXIT.USAGE : error.exit;
  const typed = program.args.map(shellQuote).join(' ');
  const corrected = COMMAND_REWRITES.reduce(
    (line, [from, to]) => line.replace(from, to),
    typed,
  ).trim();
  // The rules split the line at spaces, so they would misread an argument that contains one.
  const isRewritten = corrected !== typed && !program.args.some((word) => /\s/.test(word));
  if (isRewritten && (exit === EXIT.USAGE || exit === EXIT.NOT_FOUND)) {
    return `. Did you mean: dmio ${corrected}`;
  }
  if (!isParserError) return suggestFromStatus(error, program);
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

/**
 * Queries the daemon's status to explain a "not found", "busy" or "would lose data" error.
 *
 * If a command-line argument is the name of a device, the result lists that device's legs after an
 * "unknown leg" error, or gives the device's health if `dmio leg fail` or `dmio leg remove` would
 * have lost data.
 *
 * If no argument is the name of a device, but one is the path of a leg, the result names the device
 * that the leg belongs to. Failing that, a "device not found" error gets a list of all devices.
 *
 * Returns an empty string in all other cases. A failed query is treated as an empty device list.
 */
async function suggestFromStatus(
  { code, refusal }: ControlError,
  program: Command,
): Promise<string> {
  const { args } = program;
  if (!['no-device', 'no-leg', 'busy', 'would-lose-data'].includes(code)) return '';
  // The message ends with a command, which must stay fit for pasting.
  if (refusal !== undefined && 'advice' in refusal) return '';
  const devices = await new CommandContext(program)
    .call('status', {})
    .then((report) => report.devices, fallBackOn(isControlError, []));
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
  if (
    device.state === 'failed' &&
    device.conditions.some((one) => one.code === 'attachment-missing')
  )
    return '. This host expects it as an attached disk. For the next step, run: dmio status';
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
