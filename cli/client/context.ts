/**
 * Code shared by the subcommands of `dmio`, the command-line client of the dmiod software RAID 1
 * daemon: access to the daemon, output, and the help texts and option parsers that several
 * subcommands use.
 *
 * The `parse*Option` and `collect*Option` functions are callbacks for
 * the commander library, which reports their `InvalidArgumentError` as a usage error.
 */
import { accessSync, constants, existsSync } from 'node:fs';
import { dirname, join, resolve } from 'node:path';
import { Command, InvalidArgumentError, Option } from 'commander';
import { isSystemError } from '../../core/base/expected-errors.ts';
import { parseSize, SIZE_FORMAT } from '../../core/base/units.ts';
import { ControlError, escapeControlChars } from '../../core/control/error.ts';
import { isLegUri, validateLegAddress } from '../../core/control/leg-name.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import { formatMessage } from '../format/commands.ts';
import { call, ControlConnection } from './connection.ts';

export const DEFAULT_CONTROL_SOCKET = '/run/dmiod/control.sock';

/**
 * Gives a subcommand access to the daemon and prints results, according to the global options
 * `--control` and `--json`.
 */
export class CommandContext {
  /** Path of the daemon's control socket: `--control`, else `$DMIO_CONTROL`, else the default. */
  readonly control: string;
  readonly isJson: boolean;
  /** The path from `--control`, while `printControlNote` has yet to mention it. */
  private socketToMention: string | null;

  constructor(command: Command) {
    const { control, json } = command.optsWithGlobals<{ control?: string; json?: boolean }>();
    // Treat an empty variable as unset, because unit files and CI jobs clear a variable that way.
    const fromEnvironment = process.env['DMIO_CONTROL'] ?? '';
    const implicit = fromEnvironment === '' ? DEFAULT_CONTROL_SOCKET : fromEnvironment;
    this.control = chooseSocket(control ?? implicit);
    this.socketToMention = control === undefined || control === implicit ? null : control;
    this.isJson = json === true;
  }

  /**
   * Sends one command to the daemon on a new connection and returns the result.
   * @throws ControlError with the daemon's error, or with code `unreachable` if the
   *   connection fails.
   */
  call<C extends CommandName>(
    command: C,
    args: CommandArgs<C>,
    timeoutMs?: number,
  ): Promise<CommandResults[C]> {
    return call(this.control, command, args, timeoutMs);
  }

  /** Returns a connection for sending many commands. The caller must close the connection. */
  connect(): ControlConnection {
    return new ControlConnection(this.control);
  }

  /**
   * Prints a result to standard output: `value` as one line of JSON if `--json` was given, and
   * otherwise the lines of `text`. An empty `text` prints nothing.
   */
  print(value: unknown, text: readonly string[]): void {
    if (this.isJson) process.stdout.write(`${JSON.stringify(value)}\n`);
    else if (text.length > 0) process.stdout.write(`${text.join('\n')}\n`);
    this.printControlNote(text);
  }

  printWarnings(warnings: readonly string[]): void {
    for (const warning of warnings)
      process.stderr.write(`dmio: warning: ${formatMessage(warning).join('\n')}\n`);
    this.printControlNote(warnings);
  }

  /**
   * Tells a user at a terminal, once, how to make the commands in `printed` reach the daemon that
   * `--control` has selected. The commands stay unchanged, because some are meant for another host.
   */
  printControlNote(printed: readonly string[]): void {
    if (this.socketToMention === null || this.isJson || !process.stdout.isTTY) return;
    if (!printed.some((line) => /\bdmio( |$)/.test(line))) return;
    const socket = escapeControlChars(shellQuote(resolve(this.socketToMention)));
    this.socketToMention = null;
    process.stderr.write(
      `For the commands above to reach this daemon, first run: export DMIO_CONTROL=${socket}\n`,
    );
  }
}

/**
 * Returns `control`, or the status socket in the same directory if the user may connect only to that
 * one. The daemon answers read-only commands there, and refuses the others.
 */
function chooseSocket(control: string): string {
  const status = join(dirname(control), 'status.sock');
  return existsSync(control) && !canConnect(control) && canConnect(status) ? status : control;
}

function canConnect(socketPath: string): boolean {
  try {
    accessSync(socketPath, constants.W_OK);
    return true;
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return false;
  }
}

const examples = new WeakMap<Command, string>();

export function getFirstExample(command: Command): string {
  return examples.get(command) ?? 'dmio --help';
}

/**
 * Appends example command lines to the command's help, and remembers the first example for use in
 * usage errors. Returns the command.
 */
export function withExample(command: Command, ...lines: readonly string[]): Command {
  if (lines[0] !== undefined) examples.set(command, lines[0]);
  const label = lines.length === 1 ? 'Example' : 'Examples';
  return command.addHelpText(
    'after',
    `\n${label}:\n${lines.map((line) => `  ${line}`).join('\n')}`,
  );
}

/**
 * Limits `--help` to the common options, with one line for each. `dmio help COMMAND`, the manual page
 * and the shell completion still have all options.
 * @param summaries a short description for each long flag
 */
export function withShortHelp(
  command: Command,
  description: string,
  summaries: Readonly<Record<string, string>>,
): void {
  const formatFullHelp = command.helpInformation.bind(command);
  command.helpInformation = (context) => {
    if (command.parent?.args[0] === 'help') return formatFullHelp(context);
    const short = new Command(`dmio ${command.name()}`).usage(command.usage()).helpOption(false);
    for (const { flags, long = '' } of command.options)
      if (long in summaries) short.option(flags, summaries[long]);
    const more = `For all options, run "dmio help ${command.name()}" or "man dmio".`;
    return `${short.description(description).helpInformation(context)}\n${more}\n`;
  };
}

export function parseSizeOption(text: string): number {
  const bytes = parseSize(text);
  if (bytes === undefined) throw new InvalidArgumentError(`Expected ${SIZE_FORMAT}.`);
  return bytes;
}

/** Returns the hidden `--epoch` option for cluster managers, which core/failover/README.md describes. */
export function createEpochOption(): Option {
  return new Option('--epoch <N>').hideHelp().argParser((text) => {
    const epoch = parseCountOption(text);
    if (epoch === 0) throw new InvalidArgumentError('Expected a number of at least 1.');
    return epoch;
  });
}

/**
 * Resolves an argument that names an existing leg. A number is a leg index and is returned
 * unchanged, so a file named `1` must be written as `./1`. Any other argument goes through
 * `resolveLegPath`.
 */
export function resolveLegOrIndex(legArg: string): string {
  return /^\d+$/.test(legArg) ? legArg : resolveLegPath(legArg);
}

export function parseSocketOption(text: string): string {
  if (text !== '') return text;
  throw new InvalidArgumentError('Expected a path.');
}

/**
 * Returns the leg name unchanged, and rejects a name that starts with `-`. Without this check,
 * commander would take `--size` for a leg in `--mirror --size 1G a.img`.
 */
export function parseLegOption(text: string): string {
  if (!text.startsWith('-')) return text;
  throw new InvalidArgumentError(
    `Expected a leg. For a file whose name starts with "-", write ./${text}`,
  );
}

export function collectLegsOption(text: string, previous: readonly string[] | undefined): string[] {
  return [...(previous ?? []), parseLegOption(text)];
}

export function parseCountOption(text: string): number {
  const value = /^\d+$/.test(text) ? Number(text) : NaN;
  if (!Number.isSafeInteger(value)) throw new InvalidArgumentError('Expected a whole number.');
  return value;
}

/** Parses a polling interval in seconds, from 0.1 to 3600. */
export function parseIntervalOption(text: string): number {
  const value = /^\d+(?:\.\d+)?$/.test(text) ? Number(text) : NaN;
  if (!(value >= 0.1 && value <= 3600))
    throw new InvalidArgumentError('Expected a number of seconds from 0.1 to 3600.');
  return value;
}

/**
 * Makes a leg's path absolute, because the daemon has a different working directory. An NBD URI and
 * an empty string are returned unchanged.
 * @throws ControlError with code `bad-argument` if the name looks like a mistyped NBD address, such
 *   as `backup:10809`.
 */
export function resolveLegPath(leg: string): string {
  const error = validateLegAddress(leg);
  if (error !== undefined) throw new ControlError('bad-argument', error);
  return leg === '' || isLegUri(leg) ? leg : resolve(leg);
}
