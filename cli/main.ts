#!/usr/bin/env node
/** `dmio`: reads the command line, runs one command, ends with CONTRACT section 4's exit codes. */
import { EXIT, escapeControlChars } from '../core/control/error.ts';
import { runCommandLine } from './program.ts';

// Nobody reads the reason, or it finds no room: the exit code says enough.
process.stderr.on('error', () => undefined);
process.stdout.on('error', (error: NodeJS.ErrnoException) => {
  // `dmio ls | head -1`: whoever closed the pipe has read enough.
  if (error.code === 'EPIPE') process.exit();
  process.stderr.write(
    `dmio: cannot write to standard output: ${escapeControlChars(error.message)}\n`,
  );
  process.exit(EXIT.FAILED);
});

await runCommandLine(process.argv.slice(2));
