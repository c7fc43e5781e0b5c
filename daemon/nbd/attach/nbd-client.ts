/**
 * Finds and runs the system's nbd-client program, which connects and disconnects /dev/nbdN, and
 * turns its failures into error messages.
 */
import { ControlError } from '../../../core/control/error.ts';
import { nbdPath } from './nbd-sysfs.ts';
import { findProgram, runProgram } from '../../host/os/programs.ts';
import { tryReadFile } from '../../host/os/try-read.ts';

/** The number of the capability's bit, from linux/capability.h. */
const CAP_SYS_ADMIN = 21;

export const NO_NBD_CLIENT =
  'nbd-client is not installed. To install it, run: apt-get install nbd-client';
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

export function hasCapSysAdmin(status = tryReadFile('/proc/self/status') ?? ''): boolean {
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
  const { code, stderr, error } = await runProgram(program, args, { timeoutMs });
  if (code === 0) return;
  if (error !== undefined) throw new ControlError('io', `cannot run nbd-client: ${error.message}`);
  const lastErrorLine = findLastErrorLine(stderr);
  const outcome =
    code === null ? `did not finish within ${timeoutMs / 1000} s` : `failed with exit code ${code}`;
  throw new ControlError(
    'io',
    `nbd-client ${outcome}: ${lastErrorLine === '' ? 'no error output' : lastErrorLine}`,
  );
}

function findLastErrorLine(text: string): string {
  const lines = text.trim().split('\n');
  // Skip warnings, because nbd-client prints an irrelevant one whenever -unix is used.
  return lines.filter((line) => !line.startsWith('Warning: ')).at(-1) ?? '';
}
