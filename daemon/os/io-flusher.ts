/**
 * PR_SET_IO_FLUSHER (prctl(2)): memory that this process needs while it writes is not waited for
 * behind writes that wait for this process. Without it a machine whose own page cache is written
 * through us stands still for ever when memory runs out (seen 5 times of 5 with buffered legs).
 *
 * The flag is of a thread, and V8 and libuv have threads before our first line runs. It is kept
 * over exec and given to new threads, so the program is started once more in the same process. libuv's pool
 * gets its size by the way: it too is made before our first line runs.
 */
import { fstatSync } from 'node:fs';
import { PR_SET_IO_FLUSHER, systemCalls } from './syscalls.ts';

/** Says to the second start that it is one, and what came of it. */
const REEXEC_ENV = 'DMIOD_IO_FLUSHER';

/**
 * libuv's pool for the second start; it cannot be changed later. Legs on storage that hangs keep eight threads
 * each on engine node (fsio/file-device.ts): so seven of them leave some for all others, where 4 left none with two.
 */
const POOL_THREADS = '64';

/**
 * Never returns when it has succeeded. Without the right (CAP_SYS_RESOURCE) only the pool is made larger.
 * @throws ControlError unsupported
 */
export function reexecAsIoFlusher(): void {
  if (process.env[REEXEC_ENV] !== undefined) return;
  const calls = systemCalls();
  const isFlusher = calls.prctl(PR_SET_IO_FLUSHER, 1) === 0;
  if (!isFlusher && process.env['UV_THREADPOOL_SIZE'] !== undefined) return;
  // execv takes the C library's environment, which Node's assignments reach.
  process.env[REEXEC_ENV] = isFlusher ? '1' : '0';
  process.env['UV_THREADPOOL_SIZE'] ??= POOL_THREADS;
  const inheritedFdCount = 3 + Math.max(0, Number(process.env['LISTEN_FDS'] ?? '0') || 0);
  for (let fd = 0; fd < inheritedFdCount; fd += 1) if (isOpen(fd)) calls.clearCloexec(fd);
  calls.execv(process.execPath, [process.execPath, ...process.execArgv, ...process.argv.slice(1)]);
  // It has failed: the flag is at least on this thread.
  process.env[REEXEC_ENV] = '0';
}

/** Takes the mark away, so that children start like everybody. True: every thread has the flag. */
export function consumeIoFlusherEnv(environment: NodeJS.ProcessEnv): boolean {
  const isSet = environment[REEXEC_ENV] === '1';
  Reflect.deleteProperty(environment, REEXEC_ENV);
  return isSet;
}

function isOpen(fd: number): boolean {
  try {
    fstatSync(fd);
    return true;
  } catch {
    return false;
  }
}
