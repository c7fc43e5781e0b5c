// One start of one server: ready when it greets, stopped by its pid.
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { connect } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { freePort } from '../support/process/nbd-servers.ts';
import type { Child, Children } from './child-processes.ts';
import { isAlive } from './proc.ts';
import type { Address, Server } from './servers.ts';
import type { Transport } from './types.ts';

/** Against what never comes: on a machine that others keep busy Node alone needs many seconds. */
const LIMIT_MS = 60_000;
/** Short against every start-up time, long enough not to take the CPU the server starts on. */
const PROBE_EVERY_MS = 2;

interface Placement {
  readonly children: Children;
  readonly server: Server;
  readonly legs: readonly string[];
  readonly sizeBytes: number;
  readonly transport: Transport;
  readonly cpu: number | null;
  /** Sockets and pid files go below it. */
  readonly folder: string;
}

export interface RunningServer {
  readonly pid: number;
  readonly address: Address;
  readonly startMs: number;
  /** @throws when it had ended before, or does not end */
  readonly stop: () => Promise<void>;
}

/** @throws with what the server complained of */
export async function startServer(placement: Placement): Promise<RunningServer> {
  const { children, server, legs, sizeBytes, transport, cpu } = placement;
  const folder = mkdtempSync(join(placement.folder, 's-'));
  const address = { transport, path: join(folder, 'sock'), port: await freePort() };
  const { argv, file, pidFile } = server.start({ legs, sizeBytes, address, folder });
  if (file !== undefined) writeFileSync(file.path, file.text);

  const startedAt = performance.now();
  const child = children.start([...pinTo(cpu), ...argv], folder);
  const daemon = (): number | null => (pidFile === undefined ? null : daemonOf(pidFile, folder));
  const end = async (): Promise<void> => {
    const pid = daemon();
    if (pid !== null) process.kill(pid, 'SIGTERM');
    await until(() => daemon() === null, 'the server does not end on SIGTERM');
    await child.stop();
    rmSync(folder, { recursive: true, force: true });
  };
  try {
    await greeted(address, child, pidFile !== undefined);
    const startMs = performance.now() - startedAt;
    // It may greet a moment before it has written its pid.
    if (pidFile !== undefined) await until(() => daemon() !== null, 'the server wrote no pid file');
    const pid = daemon() ?? child.pid;
    const stop = async (): Promise<void> => {
      const wasAlive = isAlive(pid);
      await end();
      if (!wasAlive) throw new Error(`the server ended in mid-run: ${child.reason()}`);
    };
    return { pid, address, startMs, stop };
  } catch (error) {
    await end();
    throw error;
  }
}

/**
 * A server that left our children: by the pid that it wrote into our own folder. Pids are used again: only a process
 * whose command line names the folder is the one we started.
 */
function daemonOf(pidFile: string, folder: string): number | null {
  try {
    const pid = Number.parseInt(readFileSync(pidFile, 'utf8'), 10);
    return readFileSync(`/proc/${pid}/cmdline`, 'utf8').includes(folder) ? pid : null;
  } catch {
    return null;
  }
}

async function until(isSo: () => boolean, otherwise: string): Promise<void> {
  const end = performance.now() + LIMIT_MS;
  while (!isSo()) {
    if (performance.now() > end) throw new Error(otherwise);
    await sleep(PROBE_EVERY_MS);
  }
}

export function pinTo(cpu: number | null): readonly string[] {
  return cpu === null ? [] : ['taskset', '--cpu-list', String(cpu)];
}

async function greeted(address: Address, child: Child, mayEnd: boolean): Promise<void> {
  const end = performance.now() + LIMIT_MS;
  while (!(await greets(address))) {
    if (child.ended !== null && !(mayEnd && child.ended === 'exit 0')) {
      throw new Error(`did not start: ${child.ended}: ${child.reason()}`);
    }
    if (performance.now() > end) throw new Error(`did not greet: ${child.reason()}`);
    await sleep(PROBE_EVERY_MS);
  }
}

/** Connects and waits for the first bytes, which are the server's. */
async function greets({ transport, path, port }: Address): Promise<boolean> {
  const socket = transport === 'unix' ? connect({ path }) : connect({ host: '127.0.0.1', port });
  try {
    return await new Promise((tell) => {
      socket.once('data', () => tell(true));
      socket.once('error', () => tell(false));
      socket.once('close', () => tell(false));
    });
  } finally {
    socket.destroy();
  }
}
