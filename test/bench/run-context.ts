// Provides the temporary directories and the child processes of one benchmark run, and cleans them
// up even if the user interrupts the run.
import { mkdirSync, mkdtempSync, rmSync, statfsSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';

import { ROOT } from '../support/root.ts';
import { ProcessGroup } from './child-processes.ts';

const EXIT_INTERRUPTED = 130;
const TMPFS_MAGIC = 0x01021994;

export interface RunContext {
  readonly processes: ProcessGroup;
  /** The temporary directory for the leg files. */
  readonly data: string;
  /** The temporary directory for the servers' sockets. */
  readonly sockets: string;
  /** Aborts on SIGINT or SIGTERM, which also stop the child processes. */
  readonly signal: AbortSignal;
}

/**
 * Calls `run`, and then always stops the child processes and deletes the temporary directories.
 * @param dir the parent of the directory for the legs, by default ./var
 * @throws Error if `dir` is on tmpfs.
 */
export async function withRunContext<T>(
  dir: string | undefined,
  run: (context: RunContext) => Promise<T>,
): Promise<T> {
  const parent = resolve(dir ?? join(ROOT, 'var'));
  mkdirSync(parent, { recursive: true });
  if (statfsSync(parent).type === TMPFS_MAGIC)
    throw new Error(`${parent} is on tmpfs. Use --dir to select a directory on a real disk`);
  const data = mkdtempSync(join(parent, 'bench-'));
  const sockets = mkdtempSync(join(tmpdir(), 'dmio-b-'));
  const processes = new ProcessGroup();
  const interrupt = new AbortController();
  const onSignal = (): void => {
    if (interrupt.signal.aborted) return;
    console.error('interrupted: stopping the servers');
    process.exitCode = EXIT_INTERRUPTED;
    interrupt.abort();
    void processes.stopAll();
  };
  process.on('SIGINT', onSignal).on('SIGTERM', onSignal);
  try {
    return await run({ processes, data, sockets, signal: interrupt.signal });
  } finally {
    await processes.stopAll();
    rmSync(data, { recursive: true, force: true });
    rmSync(sockets, { recursive: true, force: true });
  }
}
