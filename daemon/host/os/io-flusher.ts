/**
 * Marks the daemon as an I/O flusher with PR_SET_IO_FLUSHER (prctl(2)), so that its memory
 * allocations never wait for writeback that depends on the daemon itself. Without the flag, a
 * machine that writes its own page cache through the daemon deadlocks when memory runs out. This
 * happened in 5 of 5 tests with buffered backing files.
 *
 * The flag is per thread, and V8 and libuv create threads before any JavaScript runs. However, the
 * flag survives exec and is inherited by new threads, so the daemon sets the flag and re-executes
 * itself. The same exec also enlarges libuv's thread pool, whose size is fixed at startup too.
 */
import { fstatSync } from 'node:fs';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { PR_SET_IO_FLUSHER, systemCalls } from './syscalls.ts';

/**
 * The variable that marks the re-executed process. The value is `1` if the flag was set, and
 * otherwise `0`.
 */
const REEXEC_ENV = 'DMIOD_IO_FLUSHER';

/**
 * The size of libuv's pool after the exec. The I/O of a hung filesystem occupies up to 32 threads
 * (daemon/host/files/call-limit.ts), and that of a hung disk up to seven (daemon/host/files/file-device.ts).
 */
const POOL_THREADS = '128';

/**
 * Sets the flag and re-executes the program. Without CAP_SYS_RESOURCE, the exec only enlarges the
 * thread pool. An existing UV_THREADPOOL_SIZE is kept. Returns only if the exec has already
 * happened, would change nothing, or fails, and a failure is not reported. The standard streams and
 * systemd's activation sockets stay open across the exec.
 * @throws ControlError with code `unsupported` if the FFI library cannot be loaded.
 */
export function reexecAsIoFlusher(): void {
  if (process.env[REEXEC_ENV] !== undefined) return;
  const calls = systemCalls();
  const isFlusher = calls.prctl(PR_SET_IO_FLUSHER, 1) === 0;
  if (!isFlusher && process.env['UV_THREADPOOL_SIZE'] !== undefined) return;
  // Set the variables for the new program in process.env. Such assignments update the C library's
  // environment, which execv(3) passes on.
  process.env[REEXEC_ENV] = isFlusher ? '1' : '0';
  process.env['UV_THREADPOOL_SIZE'] ??= POOL_THREADS;
  const inheritedFdCount = 3 + Math.max(0, Number(process.env['LISTEN_FDS'] ?? '0') || 0);
  for (let fd = 0; fd < inheritedFdCount; fd += 1) if (isOpen(fd)) calls.clearCloexec(fd);
  calls.execv(process.execPath, [process.execPath, ...process.execArgv, ...process.argv.slice(1)]);
  // execv(3) returns only if it failed. Record that the process is not an I/O flusher, because at
  // most this thread has the PR_SET_IO_FLUSHER flag.
  process.env[REEXEC_ENV] = '0';
}

/**
 * Removes `REEXEC_ENV` from the environment, so that child processes do not inherit it. Returns
 * true if all threads are I/O flushers.
 */
export function consumeIoFlusherEnv(environment: NodeJS.ProcessEnv): boolean {
  const isSet = environment[REEXEC_ENV] === '1';
  Reflect.deleteProperty(environment, REEXEC_ENV);
  return isSet;
}

function isOpen(fd: number): boolean {
  try {
    fstatSync(fd);
    return true;
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return false;
  }
}
