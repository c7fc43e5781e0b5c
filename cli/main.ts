#!/usr/bin/env node
/**
 * The entry point of `dmio`, the command-line client of the dmiod software RAID 1 daemon. This file
 * handles errors on the output streams and then runs one command. The exit codes are defined in
 * core/control/error.ts.
 */
import { EXIT, escapeControlChars } from '../core/control/error.ts';
import { runCommandLine } from './program.ts';

// Ignore errors on standard error, such as a closed pipe or a full disk. There is nowhere to report
// them, and the exit code still carries the result.
process.stderr.on('error', () => undefined);
process.stdout.on('error', (error: NodeJS.ErrnoException) => {
  // Exit silently if the reader has closed the pipe, as in `dmio ls | head -1`. That is not a
  // failure, because the reader needs no more output.
  if (error.code === 'EPIPE') process.exit();
  process.stderr.write(
    `dmio: cannot write to standard output: ${escapeControlChars(error.message)}\n`,
  );
  process.exit(EXIT.FAILED);
});

// Node.js would otherwise open its debugger, through which any local user could run code as this process.
process.on('SIGUSR1', () => undefined);

await runCommandLine(process.argv.slice(2));
