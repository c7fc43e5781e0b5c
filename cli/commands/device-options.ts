/*
 * The command-line flags that `dmio create`, `assemble` and `set` share. The flags of the
 * device options derive from the declarations in core/control/options.ts.
 */
import { Option, type Command } from 'commander';
import { OPTION_LIST, parseOptions, type GivenOptions } from '../../core/control/options.ts';
import { reflow } from '../../core/control/reflow.ts';
import { collectLegsOption, parseSizeOption, resolveLegPath } from '../client/context.ts';

export interface LegFlags {
  writeMostly?: string[];
  readOnly?: boolean;
}

export interface LayoutFlags extends LegFlags {
  size?: number;
  regionSize?: number;
  assumeClean?: boolean;
}

/** Adds the flags that define a new device, including those of `addLegFlags`. */
export function addLayoutFlags(command: Command): void {
  command
    .option(
      '--size <SIZE>',
      'size of the device (default: as large as the smallest leg allows)',
      parseSizeOption,
    )
    .option(
      '--region-size <SIZE>',
      reflow(`
        amount of data covered by one bit of the write-intent bitmap; a power of two from 1KiB to 1TiB
        (default: 512KiB; larger for devices above 512GiB);
        with a very small region size on a large mirror, dmio assemble requires --no-memory-limit
      `),
      parseSizeOption,
    )
    .option(
      '--assume-clean',
      'neither zero nor copy the legs; use this only if they are already identical',
    );
  addLegFlags(command);
}

/** Adds the flags that say how the legs of a new or existing device are used. */
export function addLegFlags(command: Command): void {
  command
    .option(
      '--write-mostly <LEG...>',
      'read from these legs only if no other leg can serve the read',
      collectLegsOption,
    )
    .option('--read-only', 'export the device read-only, and never write to the legs');
}

export function toLegArgs({ writeMostly, readOnly }: LegFlags) {
  return { writeMostly: writeMostly?.map(resolveLegPath), readOnly };
}

export function toLayoutArgs(flags: LayoutFlags) {
  const { size, regionSize, assumeClean } = flags;
  return { ...toLegArgs(flags), sizeBytes: size, regionSizeBytes: regionSize, assumeClean };
}

/**
 * Adds a flag for each device option. With `isRunning`, the help omits the options that cannot
 * change at run time. Their flags are still parsed, so that the daemon can explain the refusal.
 */
export function addOptionFlags(command: Command, isRunning = false): void {
  for (const { name, type, help, change, ...option } of OPTION_LIST) {
    const value = type.placeholder === null ? '' : ` <${type.placeholder}>`;
    const text = `${help.replace(/\s+/g, ' ')} (default: ${option.defaultHelp ?? String(option.default)})`;
    const isHidden = option.isHidden === true || (isRunning && change === 'never');
    const flag = new Option(`--${name}${value}`, text).hideHelp(isHidden);
    if (type.legSetting !== undefined)
      flag.argParser((entry, previous?: string[]) => [...(previous ?? []), entry]);
    command.addOption(flag);
    if (type.placeholder === null)
      command.addOption(new Option(`--no-${name}`, `turn off --${name}`).hideHelp(isHidden));
    // Setting the choices directly provides shell completion, and leaves the validation and its
    // message to the option's type.
    else if (type.choices !== undefined) flag.argChoices = type.choices.map(String);
  }
}

/**
 * Returns the device options among the parsed flags of a command, with absolute leg paths.
 * @throws ControlError with code `bad-argument`
 */
export function readOptionFlags(flags: object): GivenOptions {
  return parseOptions(flags, resolveLegPath);
}
