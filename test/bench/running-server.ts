// Starts and stops one server process for the benchmark. A server is ready once it sends the NBD
// greeting.
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { connect } from 'node:net';
import { join } from 'node:path';

import { findFreePort } from '../support/process/nbd-servers.ts';
import { pollUntil } from '../support/util/poll.ts';
import type { BenchProcess, ProcessGroup } from './child-processes.ts';
import { isAlive } from './proc.ts';
import type { Address, BenchServer } from './servers.ts';
import type { Transport } from './types.ts';

/** Only guards against a hang. On a busy machine, Node.js alone can take many seconds to start. */
const TIMEOUT_MS = 60_000;
/**
 * The pause between attempts to connect to a starting server. It is short relative to any startup
 * time, but long enough that the attempts do not starve the server of CPU.
 */
const PROBE_INTERVAL_MS = 2;
const POLLING = { timeoutMs: TIMEOUT_MS, intervalMs: PROBE_INTERVAL_MS };

interface ServerOptions {
  readonly processes: ProcessGroup;
  /** The description of how to start the server. */
  readonly server: BenchServer;
  readonly legs: readonly string[];
  readonly sizeBytes: number;
  readonly transport: Transport;
  /** The CPU to pin the server to, or null for no pinning. */
  readonly cpu: number | null;
  /** The parent directory for sockets and PID files. */
  readonly dir: string;
}

export interface RunningServer {
  /** The PID of the serving process. For a server that daemonizes, it comes from the PID file. */
  readonly pid: number;
  readonly address: Address;
  /** The time from starting the process to receiving its NBD greeting. */
  readonly startMs: number;
  /**
   * Stops the server and deletes its directory.
   * @throws Error if the server had already exited, or does not exit.
   */
  readonly stop: () => Promise<void>;
}

/**
 * Creates a private directory for the server, writes the server's configuration file if it has one,
 * and starts the server. Waits for the greeting and, if the server daemonizes, for its PID file.
 * @throws Error if the server exits or times out first. The server is then stopped, and its
 *   directory is deleted.
 */
export async function startServer(options: ServerOptions): Promise<RunningServer> {
  const { processes, server, legs, sizeBytes, transport, cpu } = options;
  const dir = mkdtempSync(join(options.dir, 's-'));
  const address = { transport, path: join(dir, 'sock'), port: await findFreePort() };
  const { argv, file, pidFile } = server.start({ legs, sizeBytes, address, dir });
  if (file !== undefined) writeFileSync(file.path, file.text);

  const startedAt = performance.now();
  const child = processes.start([...tasksetArgv(cpu), ...argv], dir);
  const daemonPid = (): number | null =>
    pidFile === undefined ? null : readDaemonPid(pidFile, dir);
  /** Stops the daemonized process, if any, and the child, and deletes the server's directory. */
  const shutDown = async (): Promise<void> => {
    const pid = daemonPid();
    if (pid !== null) process.kill(pid, 'SIGTERM');
    await pollUntil(() => daemonPid() === null, {
      ...POLLING,
      description: 'the server exits on SIGTERM',
    });
    await child.stop();
    rmSync(dir, { recursive: true, force: true });
  };
  try {
    await waitForGreeting(address, child, pidFile !== undefined);
    const startMs = performance.now() - startedAt;
    // If the server uses a PID file, wait for that file, because the NBD greeting can arrive before
    // the file is written.
    if (pidFile !== undefined)
      await pollUntil(() => daemonPid() !== null, {
        ...POLLING,
        description: 'the server writes its PID file',
      });
    const pid = daemonPid() ?? child.pid;
    const stop = async (): Promise<void> => {
      const wasAlive = isAlive(pid);
      await shutDown();
      if (!wasAlive)
        throw new Error(`the server exited during the trial: ${child.lastErrorLine()}`);
    };
    return { pid, address, startMs, stop };
  } catch (error) {
    await shutDown();
    throw error;
  }
}

/**
 * Returns the PID of a daemonized server, or null if the server is not running. PIDs are reused, so
 * the PID in `pidFile` counts only if that process's command line contains `dir`.
 */
function readDaemonPid(pidFile: string, dir: string): number | null {
  try {
    const pid = Number.parseInt(readFileSync(pidFile, 'utf8'), 10);
    return readFileSync(`/proc/${pid}/cmdline`, 'utf8').includes(dir) ? pid : null;
  } catch {
    return null;
  }
}

/** Returns the command prefix that pins a program to `cpu`, or an empty array for null. */
export function tasksetArgv(cpu: number | null): readonly string[] {
  return cpu === null ? [] : ['taskset', '--cpu-list', String(cpu)];
}

/**
 * Connects repeatedly until the server sends data.
 * @throws Error after TIMEOUT_MS, or if `child` exits first. Exit code 0 is allowed if
 *   `mayDaemonize`.
 */
async function waitForGreeting(
  address: Address,
  child: BenchProcess,
  mayDaemonize: boolean,
): Promise<void> {
  const hasGreeted = async (): Promise<boolean> => {
    if (await probeGreeting(address)) return true;
    if (child.exitStatus !== null && !(mayDaemonize && child.exitStatus === 'exit 0')) {
      throw new Error(`did not start: ${child.exitStatus}: ${child.lastErrorLine()}`);
    }
    return false;
  };
  const description = (): string => `the server sends its greeting: ${child.lastErrorLine()}`;
  await pollUntil(hasGreeted, { ...POLLING, description });
}

/**
 * Returns whether the server accepts a connection and sends data. In NBD, the server speaks first.
 */
async function probeGreeting({ transport, path, port }: Address): Promise<boolean> {
  const socket = transport === 'unix' ? connect({ path }) : connect({ host: '127.0.0.1', port });
  try {
    return await new Promise((resolve) => {
      socket.once('data', () => resolve(true));
      socket.once('error', () => resolve(false));
      socket.once('close', () => resolve(false));
    });
  } finally {
    socket.destroy();
  }
}
