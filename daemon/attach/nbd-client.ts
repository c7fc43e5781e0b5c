/** The system's nbd-client: found, started, and its failures put into words. */
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { accessSync, constants, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { ControlError } from '../../core/control/error.ts';
import { nbdPath } from './nbd-sysfs.ts';

/** sbin is not on every user's PATH. */
const FALLBACK_PATH = ['/usr/local/sbin', '/usr/sbin', '/sbin', '/usr/bin', '/bin'];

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
}

/** Long options only: what they mean has not changed since 3.10. */
export function buildConnectArgs(options: ConnectOptions): readonly string[] {
  return [
    ...['-unix', options.socketPath, '-name', options.exportName],
    ...['-connections', String(options.connections), '-timeout', String(options.timeoutSeconds)],
    ...['-block-size', String(options.blockBytes), nbdPath(options.index)],
  ];
}

export function findProgram(name: string, path = process.env['PATH'] ?? ''): string | undefined {
  const dirs = [...path.split(':').filter((dir) => dir !== ''), ...FALLBACK_PATH];
  return dirs.map((dir) => join(dir, name)).find(isExecutable);
}

/** True when the effective capabilities of this process have CAP_SYS_ADMIN. */
export function hasCapSysAdmin(status = readProcStatus()): boolean {
  const match = /^CapEff:\s*([0-9a-f]+)$/m.exec(status);
  return match !== null && ((BigInt(`0x${match[1] ?? '0'}`) >> BigInt(CAP_SYS_ADMIN)) & 1n) === 1n;
}

/**
 * Runs it to its end; it exits at once, the kernel keeps the connections.
 * @throws ControlError with its last words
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

/** The loop goes on meanwhile: what is started here may read from this very daemon. */
export function runProgram(
  program: string,
  args: readonly string[],
  timeoutMs: number,
): Promise<ProcessResult> {
  return new Promise((resolve) => {
    // Without descriptors left it has no streams.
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

function findLastErrorLine(text: string): string {
  const lines = text.trim().split('\n');
  // It says so of every -unix without knowing better.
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

function readProcStatus(): string {
  try {
    return readFileSync('/proc/self/status', 'utf8');
  } catch {
    return '';
  }
}
