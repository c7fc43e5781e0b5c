/** `dmio`: all commands, and CONTRACT section 4's exit codes. */
import { Command, CommanderError } from 'commander';
import { ControlError, EXIT, escapeControlChars } from '../core/control/error.ts';
import { VERSION } from '../core/control/version.ts';
import { reflow } from '../core/control/reflow.ts';
import { suggestNextStep } from './help/suggestions.ts';
import { addConfirmFenced } from './commands/confirm-fenced.ts';
import { addAssemble } from './commands/assemble.ts';
import { addAttach } from './commands/attach.ts';
import { addChecksums } from './commands/checksums.ts';
import { addComplete, addCompletion, addManual } from './commands/completion.ts';
import { addCreate } from './commands/create.ts';
import { addDetach } from './commands/detach.ts';
import { addDoctor } from './commands/doctor.ts';
import { addExamine } from './commands/examine.ts';
import { addEvents } from './commands/events.ts';
import { addLeg } from './commands/leg.ts';
import { addMessage } from './commands/message.ts';
import { addMonitor } from './commands/monitor.ts';
import { addPair } from './commands/pair.ts';
import {
  addAttached,
  addClear,
  addDeps,
  addInfo,
  addLs,
  addResume,
  addStats,
  addTable,
  addTargets,
} from './commands/simple-commands.ts';
import { addReload } from './commands/reload.ts';
import { addRemove } from './commands/remove.ts';
import { addResync } from './commands/resync.ts';
import { addScrub } from './commands/scrub.ts';
import { addResize } from './commands/resize.ts';
import { addServe } from './commands/serve.ts';
import { addStatus } from './commands/status.ts';
import { addSuspend } from './commands/suspend.ts';
import { addTop } from './commands/top.ts';
import { addVerify } from './commands/verify.ts';
import { addVersion } from './commands/version.ts';
import { addWait } from './commands/wait.ts';
import { DEFAULT_CONTROL_SOCKET, parseSocketOption, withExample } from './context.ts';
import { encodeLine, toReplyError, type ReplyError } from '../core/control/reply.ts';

/** In the order of the help: first the ten that everybody needs. */
const COMMAND_GROUPS = {
  'Common commands:': [
    addCreate,
    addStatus,
    addAttach,
    addDetach,
    addLeg,
    addScrub,
    addResize,
    addRemove,
    addAssemble,
    addMonitor,
  ],
  'Inspection and integrity:': [
    addLs,
    addAttached,
    addPair,
    addEvents,
    addWait,
    addStats,
    addTop,
    addExamine,
    addVerify,
    addChecksums,
    addDoctor,
  ],
  'Other commands:': [
    addServe,
    addResync,
    addConfirmFenced,
    addCompletion,
    addComplete,
    addManual,
    addVersion,
  ],
  'dmsetup-style commands:': [
    addTable,
    addInfo,
    addDeps,
    addTargets,
    addSuspend,
    addResume,
    addReload,
    addClear,
    addMessage,
  ],
};

export function makeProgram(): Command {
  const program = new Command('dmio')
    .summary('manage dmiod, software RAID 1 served over NBD')
    .description(
      reflow(`
        Manage dmiod, a daemon that provides software RAID 1 in user space and serves it over NBD. A
        mirror keeps the same data on two or more legs, which are files, block devices or remote NBD
        exports. Run "dmio COMMAND --help" for details about a command.
      `),
    )
    .version(VERSION)
    .option(
      '--control <PATH>',
      `control socket of the daemon (default: $DMIO_CONTROL if set, otherwise ${DEFAULT_CONTROL_SOCKET})`,
      parseSocketOption,
    )
    .option('--json', 'print machine-readable JSON')
    .exitOverride()
    .configureHelp({ showGlobalOptions: true, subcommandTerm: (command) => command.name() })
    // `runCommandLine` says it.
    .configureOutput({ outputError: () => undefined });
  withExample(
    program,
    'dmio create data --mirror /srv/a.img /srv/b.img --size 1G',
    'dmio status',
    'dmio attach data && mkfs.ext4 /dev/nbd0 && mount /dev/nbd0 /mnt',
  );
  for (const [title, group] of Object.entries(COMMAND_GROUPS)) {
    program.commandsGroup(title);
    for (const add of group) add(program);
  }
  program.commandsGroup('Other commands:').helpCommand('help [command]', 'show help for a command');
  return program;
}

/** Runs one command. What went wrong is said on stderr, in one line, with what to do about it. */
export async function runCommandLine(args: readonly string[]): Promise<void> {
  const program = makeProgram();
  try {
    await program.parseAsync(args, { from: 'user' });
  } catch (error) {
    process.exitCode = getExitCode(error);
    // Help and version are no failures, and printed already.
    if (error instanceof CommanderError && /help|version/.test(error.code)) return;
    const [reason = '', guess = ''] = getErrorMessage(error).split('\n');
    const advice = await suggestNextStep(error, program);
    const line = advice === '' ? `${reason} ${guess}`.trim() : reason.replace(/\.$/, '') + advice;
    const isJson = program.opts<{ json?: boolean }>().json === true;
    const text = escapeControlChars(line);
    process.stderr.write(
      isJson ? encodeLine({ error: toJsonError(error, text) }) : `dmio: ${text}\n`,
    );
  }
}

/** With `--json`, a failure is one JSON line on stderr, so that stdout carries only results. */
function toJsonError(error: unknown, message: string): ReplyError {
  if (error instanceof ControlError) return { ...toReplyError(error), message };
  const code = error instanceof CommanderError ? 'bad-argument' : 'internal';
  return { code, exit: getExitCode(error), message };
}

/** Commander guesses in a second line. */
function getErrorMessage(error: unknown): string {
  if (error instanceof CommanderError) return error.message.replace(/^error: /, '');
  return escapeControlChars(error instanceof Error ? error.message : String(error));
}

function getExitCode(error: unknown): number {
  if (error instanceof CommanderError) return error.exitCode === 0 ? EXIT.DONE : EXIT.USAGE;
  return error instanceof ControlError ? error.exit : EXIT.FAILED;
}
