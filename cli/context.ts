/**
 * Code shared by the subcommands of `dmio`, the command-line client of the dmiod software RAID 1
 * daemon: access to the daemon, output, and the help texts and option parsers that several
 * subcommands use.
 *
 * A leg is one copy of a mirror's data: a file, a block device, an NBD export, or another device of
 * the same daemon (`dm:NAME`). The `parse*Option` and `collect*Option` functions are callbacks for
 * the commander library, which reports their `InvalidArgumentError` as a usage error.
 */
import { resolve } from 'node:path';
import type { Command } from 'commander';
import { InvalidArgumentError, Option } from 'commander';
import { parseSize, SIZE_FORMAT } from '../core/base/units.ts';
import { ControlError } from '../core/control/error.ts';
import { isLegUri, validateLegNames } from '../core/control/leg-name.ts';
import type { CommandArgs, CommandName, CommandResults } from '../core/control/messages.ts';
import { ON_PEER_LOSS } from '../core/control/on-peer-loss.ts';
import { reflow } from '../core/control/reflow.ts';
import { call, ControlConnection } from './client/connection.ts';

export const DEFAULT_CONTROL_SOCKET = '/run/dmiod/control.sock';

/**
 * Gives a subcommand access to the daemon and prints results, according to the global options
 * `--control` and `--json`.
 */
export class CommandContext {
  /** Path of the daemon's control socket: `--control`, else `$DMIO_CONTROL`, else the default. */
  readonly control: string;
  readonly isJson: boolean;

  constructor(command: Command) {
    const { control, json } = command.optsWithGlobals<{ control?: string; json?: boolean }>();
    // Treat an empty variable as unset, because unit files and CI jobs clear a variable that way.
    const fromEnvironment = process.env['DMIO_CONTROL'] ?? '';
    this.control = control ?? (fromEnvironment === '' ? DEFAULT_CONTROL_SOCKET : fromEnvironment);
    this.isJson = json === true;
  }

  /**
   * Sends one command to the daemon on a new connection and returns the result.
   * @throws ControlError with the daemon's error, or with code `unreachable` if the
   *   connection fails.
   */
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(this.control, command, args);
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
  }
}

const examples = new WeakMap<Command, string>();

/**
 * Returns the first example that `withExample` registered for the command, or `dmio --help` if
 * there is none.
 */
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

/** Parses a size with an optional unit into bytes, for example `1GiB` into 1073741824. */
export function parseSizeOption(text: string): number {
  const bytes = parseSize(text);
  if (bytes === undefined) throw new InvalidArgumentError(`Expected ${SIZE_FORMAT}.`);
  return bytes;
}

/** Appends one value of a repeatable option to the values collected so far. */
export function collectRepeatedOption(
  text: string,
  previous: readonly string[] | undefined,
): string[] {
  return [...(previous ?? []), text];
}

export const TABLE_HELP =
  'device-mapper table in dmsetup format, one target per line; "-" reads the table from standard input';

export const CACHE_HELP = reflow(`
  how legs are accessed: "none" (O_DIRECT) or "writeback" (through the page cache). Use LEG=MODE for a
  single leg. May be repeated (default: none for block devices, writeback for files)
`);

/** The help text of `--log`, which selects where a mirror keeps its write-intent bitmap. */
export const LOG_HELP = reflow(`
  type of dirty log, which holds the write-intent bitmap: "native" (in dmiod's metadata,
  normally on the legs), "disk=PATH" (a separate log device in the format of the kernel's dm-mirror) or
  "core" (bitmap in memory only)
`);

export const METADATA_HELP = reflow(`
  where the native log is stored: "internal" (at the end of each leg) or "external:DIR" (a file in DIR,
  for legs without spare space). With internal metadata, leg files are slightly larger than --size, and
  a mirror of disks is slightly smaller than its smallest disk (default: internal)
`);

export const REGION_SIZE_HELP = reflow(`
  amount of data covered by one bit of the write-intent bitmap; a power of two from 1KiB to 1TiB
  (default: 512KiB; larger for devices above 512GiB with the native log, or above 32TiB with other logs)
`);

/** Returns a new `--checksums on|off` option. */
export function createChecksumsOption(): Option {
  const help = reflow(`
    store data checksums on the legs, so that a scrub can identify which leg is corrupt (default: on for
    a new mirror with the native log and internal metadata)
  `);
  return new Option('--checksums <MODE>', help).choices(['on', 'off']);
}

/**
 * Returns a new `--on-peer-loss` option, which selects what a mirror does when a remote leg is
 * lost.
 */
export function createOnPeerLossOption(): Option {
  const help = reflow(`
    what to do when a remote leg (an NBD export or dm:NAME) is lost. The risk is that another host
    starts the mirror from that leg. "continue" keeps serving I/O from the remaining legs. "wait-for-fence"
    prevents split brain by suspending I/O until the leg returns or "dmio confirm-fenced" is run. "wait"
    does the same, but confirm-fenced then requires --force. Both waiting policies require the native log
    with internal metadata. The default is "continue"
  `);
  return new Option('--on-peer-loss <POLICY>', help).choices(ON_PEER_LOSS);
}

/**
 * Resolves an argument that names an existing leg. A number is a leg index and is returned
 * unchanged, so a file named `1` must be written as `./1`. Any other argument goes through
 * `resolveLegPath`.
 */
export function resolveLegOrIndex(legArg: string): string {
  return /^\d+$/.test(legArg) ? legArg : resolveLegPath(legArg);
}

export const VERIFY_READS_HELP = reflow(`
  verify every client read against its checksum; corrupt data is repaired from another leg and is not
  returned to the client (default: off)
`);

export const LEG_TIMEOUT_HELP = reflow(`
  fail a leg that does not respond within SECONDS; 0 disables the timeout. Use LEG=SECONDS for a single
  leg. May be repeated (default: 30; 10 for NBD legs; 90 for dm:NAME legs)
`);

/** Returns the socket path unchanged, and rejects an empty path. */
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

/** Checks one leg with `parseLegOption` and appends the leg to those collected so far. */
export function collectLegsOption(text: string, previous: readonly string[] | undefined): string[] {
  return [...(previous ?? []), parseLegOption(text)];
}

/** Parses a nonnegative decimal integer. */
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
 * Makes a leg's path absolute, because the daemon has a different working directory. An NBD URI, a
 * `dm:NAME` leg and an empty string are returned unchanged.
 * @throws ControlError with code `bad-argument` if the name looks like a mistyped NBD address, such
 *   as `backup:10809`.
 */
export function resolveLegPath(leg: string): string {
  const error = validateLegNames([leg]);
  if (error !== undefined) throw new ControlError('bad-argument', error);
  return leg === '' || isLegUri(leg) ? leg : resolve(leg);
}
