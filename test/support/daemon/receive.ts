// Helpers for the tests of `dmio restore` and `dmio replicate` against the in-process daemon.
import { createHash } from 'node:crypto';

import type { CheckpointInfo, SnapshotListReport } from '../../../core/control/snapshots.ts';
import { runOrThrow } from '../process/run.ts';
import { readChunks } from './file-image.ts';
import { ok, path, status, waitUntil } from './in-process.ts';

export const uri = (name: string): string => `nbd+unix:///${name}?socket=${path('nbd.sock')}`;

export function hashFile(file: string): string {
  const hash = createHash('sha256');
  for (const chunk of readChunks(file)) hash.update(chunk);
  return hash.digest('hex');
}

/** Returns a hash of the whole export, as nbdcopy reads it. */
export async function hashExport(name: string): Promise<string> {
  await runOrThrow('nbdcopy', ['--connections=1', uri(name), path('export.raw')]);
  return hashFile(path('export.raw'));
}

export async function listCheckpoints(name: string): Promise<readonly CheckpointInfo[]> {
  const { devices } = JSON.parse(await ok('snapshot ls --json', name)) as SnapshotListReport;
  return devices[0]?.checkpoints ?? [];
}

export async function listSnapshotNames(name: string): Promise<string[]> {
  const checkpoints = await listCheckpoints(name);
  return checkpoints.filter(({ kind }) => kind === 'snapshot').map((entry) => entry.name);
}

/** Waits until a transfer into the device has saved a progress list of at least this length. */
export function waitForProgress(name: string, entries: number): Promise<void> {
  const count = async () => (await status(name)).snapshots?.pending?.progress.length ?? 0;
  return waitUntil(async () => (await count()) >= entries);
}
