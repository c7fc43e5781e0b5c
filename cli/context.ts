/** What every command has: the daemon, and a way to print for people or for programs. */
import { resolve } from 'node:path';
import type { Command } from 'commander';
import { InvalidArgumentError, Option } from 'commander';
import { parseSize, SIZE_FORMAT } from '../core/base/units.ts';
import { ControlError } from '../core/control/error.ts';
import { isLegUri, legNameError } from '../core/control/leg-name.ts';
import type { CommandArgs, CommandName, CommandResults } from '../core/control/messages.ts';
import { ON_PEER_LOSS } from '../core/control/on-peer-loss.ts';
import { call, Connection } from './client.ts';

export const DEFAULT_CONTROL = '/run/dmiod/control.sock';

export class Context {
  readonly control: string;
  readonly isJson: boolean;

  constructor(command: Command) {
    const { control, json } = command.optsWithGlobals<{ control?: string; json?: boolean }>();
    // An empty variable is none: unit files and CI clear one so.
    const fromEnvironment = process.env['DMIO_CONTROL'] ?? '';
    this.control = control ?? (fromEnvironment === '' ? DEFAULT_CONTROL : fromEnvironment);
    this.isJson = json === true;
  }

  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    return call(this.control, command, args);
  }

  /** For who asks again and again; to be closed. */
  open(): Connection {
    return new Connection(this.control);
  }

  /** `text` is for people: no lines, nothing printed. */
  print(value: unknown, text: readonly string[]): void {
    if (this.isJson) process.stdout.write(`${JSON.stringify(value)}\n`);
    else if (text.length > 0) process.stdout.write(`${text.join('\n')}\n`);
  }
}

const examples = new WeakMap<Command, string>();

/** The first one of its help. */
export function exampleOf(command: Command): string {
  return examples.get(command) ?? 'dmio --help';
}

/** Every command's help ends so. */
export function withExample(command: Command, ...lines: readonly string[]): Command {
  if (lines[0] !== undefined) examples.set(command, lines[0]);
  const label = lines.length === 1 ? 'Example' : 'Examples';
  return command.addHelpText(
    'after',
    `\n${label}:\n${lines.map((line) => `  ${line}`).join('\n')}`,
  );
}

/** An option's parser: `1GiB` -> 1073741824. */
export function sizeOption(text: string): number {
  const bytes = parseSize(text);
  if (bytes === undefined) throw new InvalidArgumentError(`Expected ${SIZE_FORMAT}.`);
  return bytes;
}

/** An option that may be given several times, one word each. */
export function wordsOption(text: string, before: readonly string[] | undefined): string[] {
  return [...(before ?? []), text];
}

export const CACHE_HELP =
  'none (O_DIRECT; default of block devices), writeback (page cache; of files), or LEG=MODE for one leg; may be repeated';

export const LOG_HELP =
  "where the mirror remembers who is in sync and what was being written: native (on the legs; default of create), disk=PATH (the kernel's dirty log) or core (memory; default of serve, for legs of no mirror)";

export const METADATA_HELP =
  'of the native log: internal (at the end of each leg; default) or external:DIR, a file there, for legs that have no room to spare. Internal it makes leg files a little longer than --size, and the device a little shorter than legs that cannot grow';

export const REGION_SIZE_HELP =
  'a power of two (default: 512KiB; more above 32TiB, with the native log above 512GiB)';

export function checksumsOption(): Option {
  const help =
    'keep checksums on the legs: a scrub says which leg is right (default: on, with a new native log)';
  return new Option('--checksums <WORD>', help).choices(['on', 'off']);
}

export function onPeerLossOption(): Option {
  const help =
    'without a leg that another host could start from: go on (default); or hold clients until it is back, with ask also until dmio confirm-fenced';
  return new Option('--on-peer-loss <WORD>', help).choices(ON_PEER_LOSS);
}

/** A number is never a path here: a file called 1 is ./1. */
export function knownLeg(given: string): string {
  return /^\d+$/.test(given) ? given : absoluteLeg(given);
}

export const VERIFY_READS_HELP =
  'check what clients read by checksums: no wrong byte gets out, and what is wrong is mended';

export const LEG_TIMEOUT_HELP =
  'after how many seconds without an answer a leg is taken out (default: 30, of an export 10; 0: never), or LEG=SECONDS; may be repeated';

/** An option's parser: the path of a socket. */
export function socketOption(text: string): string {
  if (text !== '') return text;
  throw new InvalidArgumentError('Expected a path.');
}

/** An option's parser: a leg, refused where an option was meant (`--mirror --size 1G a.img`). */
export function legOption(text: string): string {
  if (!text.startsWith('-')) return text;
  throw new InvalidArgumentError(`A leg that begins with - is written ./${text}.`);
}

/** As `legOption`, for an option that takes several. */
export function legsOption(text: string, before: readonly string[] | undefined): string[] {
  return [...(before ?? []), legOption(text)];
}

/** An option's parser: a whole number, 0 or more. */
export function countOption(text: string): number {
  const value = /^\d+$/.test(text) ? Number(text) : NaN;
  if (!Number.isSafeInteger(value)) throw new InvalidArgumentError('Expected a whole number.');
  return value;
}

/** An option's parser: seconds between two looks. */
export function intervalOption(text: string): number {
  const value = /^\d+(?:\.\d+)?$/.test(text) ? Number(text) : NaN;
  if (!(value >= 0.1 && value <= 3600)) throw new InvalidArgumentError('Expected 0.1 to 3600.');
  return value;
}

/**
 * The daemon stands in another folder than the user.
 * @throws ControlError bad-argument
 */
export function absoluteLeg(leg: string): string {
  const problem = legNameError([leg]);
  if (problem !== undefined) throw new ControlError('bad-argument', problem);
  return leg === '' || isLegUri(leg) ? leg : resolve(leg);
}
