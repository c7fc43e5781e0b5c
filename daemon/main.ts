#!/usr/bin/env node
/**
 * The entry point of `dmiod`. The process first re-executes itself with PR_SET_IO_FLUSHER if
 * possible (os/io-flusher.ts), and only then loads the rest of the daemon. That prctl(2) flag keeps
 * the daemon's memory allocations from waiting for writeback to the daemon's own devices, which
 * would deadlock.
 */
import { writeFileSync } from 'node:fs';
import { reexecAsIoFlusher } from './host/os/io-flusher.ts';
import { describeError } from './host/os/system-error.ts';
import { checkPlatform } from './library/platform.ts';

try {
  checkPlatform();
  reexecAsIoFlusher();
} catch (error) {
  process.stderr.write(`dmiod: ${describeError(error)}\n`);
  process.exit(1);
}
// Set the name that `ps`, `top` and `systemctl status` show, because Node.js names its process
// after its main thread.
writeFileSync('/proc/self/comm', 'dmiod');
// Node.js would otherwise open its debugger, through which any local user could run code as the daemon.
process.on('SIGUSR1', () => undefined);
const { main } = await import('./service/command-line.ts');
// Exit explicitly, so that timers and sockets of interrupted operations do not keep the process
// alive.
process.exit(await main());
