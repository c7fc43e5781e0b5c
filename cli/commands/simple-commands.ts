/** The commands that ask the daemon one question, of all devices or of one, and print the answer. */
import type { Command } from 'commander';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { reflow } from '../../core/control/reflow.ts';
import { coloured } from '../terminal/color.ts';
import { Context, withExample } from '../context.ts';
import { attachedLines, dmLines, infoLines, listLines } from '../format/status.ts';
import { statsLines } from '../format/stats.ts';

interface Question<C extends CommandName> {
  readonly summary: string;
  readonly description: string;
  readonly examples: readonly string[];
  /** Its argument, if it has one. */
  readonly name?: '<NAME>' | '[NAME]';
  /** The answer for people. */
  readonly lines: (report: CommandResults[C], name: string | undefined) => readonly string[];
}

const NAMES = {
  '<NAME>': 'name of the device',
  '[NAME]': 'name of a device (default: all devices)',
} as const;

function ask<C extends CommandName>(word: C, question: Question<C>): (program: Command) => void {
  return (program) => {
    const command = program
      .command(word)
      .summary(question.summary)
      .description(question.description);
    if (question.name !== undefined) command.argument(question.name, NAMES[question.name]);
    withExample(command, ...question.examples);
    command.action(async () => {
      const [name] = command.args;
      const context = new Context(command);
      // Commander has seen to it that a name is there if and only if the command takes one.
      const report = await context.call(word, { name } as CommandArgs<C>);
      context.print(report, question.lines(report, name));
    });
  };
}

export const addLs = ask('ls', {
  summary: 'list devices',
  description: reflow(`
    List all devices of the daemon, one per line. For details about a device and its legs, use "dmio
    status".
  `),
  examples: ['dmio ls'],
  lines: (report) => coloured(listLines(report)),
});

export const addAttached = ask('attached', {
  summary: 'list attached devices and their mount points',
  description: reflow(`
    List each /dev/nbdN that is connected to this daemon, with the name of its device and its mount
    points.
  `),
  examples: ['dmio attached'],
  lines: attachedLines,
});

export const addStats = ask('stats', {
  summary: 'show I/O counters and latencies',
  description: reflow(`
    Show request counts, bytes, errors and latency percentiles for each device and each of its legs, by
    operation, since the device was started. Use this command to compare the legs of a mirror. For
    current rates, use "dmio top".
  `),
  examples: ['dmio stats data', 'dmio --json stats'],
  name: '[NAME]',
  lines: statsLines,
});

export const addTable = ask('table', {
  summary: 'print the device-mapper table of a device',
  description: reflow(`
    Print the active table of a device, like dmsetup table. The output for a single device is valid
    input for the --table option of "dmio create" and "dmio reload".
  `),
  examples: ['dmio table data'],
  name: '[NAME]',
  lines: (report, name) => dmLines(report, name !== undefined),
});

export const addInfo = ask('info', {
  summary: 'print basic information about a device',
  description: 'Print the state, open count, event number and size of a device, like dmsetup info.',
  examples: ['dmio info data'],
  name: '[NAME]',
  lines: ({ devices }) => infoLines(devices),
});

export const addDeps = ask('deps', {
  summary: 'list the underlying devices of a device',
  description:
    'List the files, block devices and NBD exports that a device uses, like dmsetup deps.',
  examples: ['dmio deps data'],
  name: '<NAME>',
  lines: ({ deps }) => {
    const list = deps.map((dep) => `(${dep})`).join(' ');
    return [`${deps.length} dependencies  : ${list}`.trimEnd()];
  },
});

export const addTargets = ask('targets', {
  summary: 'list the supported target types',
  description:
    'List the target types that can be used in a table, with their versions, like dmsetup targets.',
  examples: ['dmio targets'],
  lines: ({ targets }) =>
    targets.map(({ name, version }) => `${name.padEnd(16)} v${version.join('.')}`),
});

export const addResume = ask('resume', {
  summary: 'resume I/O and activate a reloaded table',
  description: reflow(`
    Resume I/O on a suspended device, like dmsetup resume. If a table was loaded with "dmio reload", it
    becomes the active table. If the device has failed, the daemon tries to start it again.
  `),
  examples: ['dmio resume data'],
  name: '<NAME>',
  lines: ({ warnings }) => warnings,
});

export const addClear = ask('clear', {
  summary: 'discard a table that was loaded but not activated',
  description: reflow(`
    Discard the inactive table that was loaded with "dmio reload", like dmsetup clear. The active table
    is not affected.
  `),
  examples: ['dmio clear data'],
  name: '<NAME>',
  lines: () => [],
});
