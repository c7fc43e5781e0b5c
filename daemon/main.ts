#!/usr/bin/env node
/** `dmiod`. The daemon's own modules are loaded when the process is as it shall be. */
import { writeFileSync } from 'node:fs';
import { reexecAsIoFlusher } from './os/io-flusher.ts';
import { describeError } from './os/system-error.ts';

try {
  reexecAsIoFlusher();
} catch (error) {
  process.stderr.write(`dmiod: ${describeError(error)}\n`);
  process.exit(1);
}
// For `ps`, `top` and `systemctl status`: Node.js 24 calls its processes MainThread.
writeFileSync('/proc/self/comm', 'dmiod');
const { main } = await import('./service/command-line.ts');
// Timers and sockets of what was cut short must not keep the process.
process.exit(await main());
