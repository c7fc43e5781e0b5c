/*
 * The command-line flags that `dmio create`, `assemble`, `serve` and `set` share. The flags of the
 * device options derive from the declarations in core/control/options.ts.
 */
import { Option, type Command } from 'commander';
import { OPTION_LIST, parseOptions, type GivenOptions } from '../core/control/options.ts';
import { reflow } from '../core/control/reflow.ts';
import { collectLegsOption, parseSizeOption, resolveLegPath } from './context.ts';

/** The values of the flags that `addLayoutFlags` adds. */
export interface LayoutFlags {
  size?: number;
  log?: string;
  metadata?: string;
  regionSize?: number;
  writeMostly?: string[];
  assumeClean?: boolean;
  readOnly?: boolean;
}

/**
 * Adds the flags that define what a device is, as opposed to how the device is run.
 * @param logCondition qualifies the default of `--log` in the help text
 */
export function addLayoutFlags(command: Command, logCondition = ''): void {
  command
    .option(
      '--size <SIZE>',
      'size of the device (default: as large as the smallest leg allows)',
      parseSizeOption,
    )
    .option(
      '--log <LOG>',
      reflow(`
        type of dirty log, which holds the write-intent bitmap: "native" (in dmiod's metadata, normally on
        the legs), "disk=PATH" (a separate log device in the format of the kernel's dm-mirror) or "core"
        (bitmap in memory only) (default: native${logCondition})
      `),
    )
    .option(
      '--metadata <LOCATION>',
      reflow(`
        where the native log is stored: "internal" (at the end of each leg) or "external:DIR" (a file in DIR,
        for legs without spare space). With internal metadata, leg files are slightly larger than --size, and
        a mirror of disks is slightly smaller than its smallest disk (default: internal)
      `),
    )
    .option(
      '--region-size <SIZE>',
      reflow(`
        amount of data covered by one bit of the write-intent bitmap; a power of two from 1KiB to 1TiB
        (default: 512KiB; larger for devices above 512GiB with the native log, or above 32TiB with other logs);
        with a very small region size on a large mirror, dmio assemble requires --force
      `),
      parseSizeOption,
    )
    .option(
      '--write-mostly <LEG...>',
      'read from these legs only if no other leg can serve the read',
      collectLegsOption,
    )
    .option(
      '--assume-clean',
      'skip the initial resync; use this only if the legs are already identical',
    )
    .option(
      '--read-only',
      reflow(`
        export the device read-only and do not write to the legs; a mirror with a disk log or external
        metadata may still resync and repair its legs
      `),
    );
}

/** Converts the layout flags to the arguments of the control commands `create` and `assemble`. */
export function toLayoutArgs(flags: LayoutFlags) {
  const { size, log, metadata, regionSize, writeMostly, assumeClean, readOnly } = flags;
  return {
    sizeBytes: size,
    log,
    metadata,
    regionSizeBytes: regionSize,
    writeMostly: writeMostly?.map(resolveLegPath),
    assumeClean,
    readOnly,
    cwd: process.cwd(),
  };
}

/**
 * Adds a flag for each device option. With `isRunning`, the help omits the options that cannot
 * change at run time. Their flags are still parsed, so that the daemon can explain the refusal.
 */
export function addOptionFlags(command: Command, isRunning = false): void {
  for (const { name, type, help, change, ...option } of OPTION_LIST) {
    const value = type.placeholder === null ? '' : ` <${type.placeholder}>`;
    const text = `${help.replace(/\s+/g, ' ')} (default: ${option.defaultHelp ?? String(option.default)})`;
    const isHidden = isRunning && change === 'never';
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
