/**
 * Finds and runs the system's nbd-client program, which connects and disconnects /dev/nbdN, and
 * turns its failures into error messages. The helpers for finding and running a program also serve
 * for modprobe and udevadm.
 */
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { accessSync, constants, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { ControlError } from '../../core/control/error.ts';
import { nbdPath } from './nbd-sysfs.ts';

/**
 * Directories that are searched after PATH, because not every user's PATH includes the sbin
 * directories.
 */
const FALLBACK_PATH = ['/usr/local/sbin', '/usr/sbin', '/sbin', '/usr/bin', '/bin'];

/** The number of the capability's bit, from linux/capability.h. */
const CAP_SYS_ADMIN = 21;

export const NO_NBD_CLIENT =
  'nbd-client is not installed. To install it, run: apt-get install nbd-client';
export const NO_NBD_MODULE =
  'the nbd kernel module is not loaded. If this kernel provides it, run: modprobe nbd';
export const NO_CAP_SYS_ADMIN = 'attach and detach require CAP_SYS_ADMIN. Run dmiod as root';

export interface ConnectOptions {
  readonly index: number;
  readonly exportName: string;
  readonly socketPath: string;
  readonly connections: number;
  readonly timeoutSeconds: number;
  readonly blockBytes: number;
  readonly readOnly: boolean;
}

/**
 * Returns the nbd-client arguments that connect /dev/nbd`index` to an export on a Unix socket. Only
 * long options are used, because their meaning has not changed since nbd-client 3.10.
 */
export function buildConnectArgs(options: ConnectOptions): readonly string[] {
  return [
    ...['-unix', options.socketPath, '-name', options.exportName],
    ...['-connections', String(options.connections), '-timeout', String(options.timeoutSeconds)],
    ...(options.readOnly ? ['-readonly'] : []),
    ...['-block-size', String(options.blockBytes), nbdPath(options.index)],
  ];
}

/**
 * Returns the path of the executable `name` in `path` or in the standard directories, or undefined
 * if there is none.
 */
export function findProgram(name: string, path = process.env['PATH'] ?? ''): string | undefined {
  const dirs = [...path.split(':').filter((dir) => dir !== ''), ...FALLBACK_PATH];
  return dirs.map((dir) => join(dir, name)).find(isExecutable);
}

/**
 * Returns true if this process has CAP_SYS_ADMIN among its effective capabilities. `status` is the
 * text of /proc/self/status.
 */
export function hasCapSysAdmin(status = readProcStatus()): boolean {
  const match = /^CapEff:\s*([0-9a-f]+)$/m.exec(status);
  return match !== null && ((BigInt(`0x${match[1] ?? '0'}`) >> BigInt(CAP_SYS_ADMIN)) & 1n) === 1n;
}

/**
 * Runs nbd-client and waits for it to exit. When connecting, the program exits as soon as it has
 * passed the connections to the kernel.
 * @throws ControlError with code `unsupported` if nbd-client is not installed, or `io` with its
 *   last error line if it fails or times out.
 */
export async function runNbdClient(args: readonly string[], timeoutMs: number): Promise<void> {
  const program = findProgram('nbd-client');
  if (program === undefined) throw new ControlError('unsupported', NO_NBD_CLIENT);
  const { code, lastErrorLine } = await runProgram(program, args, timeoutMs);
  if (code === 0) return;
  const outcome =
    code === null ? `did not finish within ${timeoutMs / 1000} s` : `failed with exit code ${code}`;
  throw new ControlError(
    'io',
    `nbd-client ${outcome}: ${lastErrorLine === '' ? 'no error output' : lastErrorLine}`,
  );
}

interface ProcessResult {
  readonly code: number | null;
  readonly lastErrorLine: string;
}

/**
 * Runs a program and resolves with its exit code and the last line of its stderr that is not a
 * warning. The code is null if a signal killed the program, as happens after `timeoutMs`, and 127
 * if the program could not be started.
 *
 * The call must be asynchronous, because the program may read from a device that this daemon
 * serves. A blocked daemon could not answer that read.
 */
export function runProgram(
  program: string,
  args: readonly string[],
  timeoutMs: number,
): Promise<ProcessResult> {
  return new Promise((resolve) => {
    // Declare the child as a plain ChildProcess, whose streams may be missing, because `spawn`
    // creates no streams if the daemon is out of file descriptors.
    const child: ChildProcess = spawn(program, args, {
      stdio: ['ignore', 'ignore', 'pipe'],
      timeout: timeoutMs,
      killSignal: 'SIGKILL',
    });
    let stderr = '';
    child.on('error', (error) => resolve({ code: 127, lastErrorLine: error.message }));
    child.stderr?.setEncoding('utf8');
    child.stderr?.on('data', (text: string) => (stderr = (stderr + text).slice(-2000)));
    child.on('close', (code) => resolve({ code, lastErrorLine: findLastErrorLine(stderr) }));
  });
}

/**
 * Returns the last line that does not start with "Warning: ", or an empty string if there is none.
 */
function findLastErrorLine(text: string): string {
  const lines = text.trim().split('\n');
  // Skip warnings, because nbd-client prints an irrelevant one whenever -unix is used.
  return lines.filter((line) => !line.startsWith('Warning: ')).at(-1) ?? '';
}

function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch {
    return false;
  }
}

/** Returns the text of /proc/self/status, or an empty string if the file cannot be read. */
function readProcStatus(): string {
  try {
    return readFileSync('/proc/self/status', 'utf8');
  } catch {
    return '';
  }
}
