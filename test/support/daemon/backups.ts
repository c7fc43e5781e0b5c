// Helpers for tests of `dmio backup` against a real daemon in a `Sandbox`.
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ControlConnection } from '../../../cli/client/connection.ts';
import { backUp, type BackupRequest } from '../../../cli/local/transfer/backup.ts';
import type { TargetState } from '../../../cli/local/transfer/plan.ts';
import { startProgram } from '../process/programs.ts';
import type { Sandbox } from '../process/sandbox.ts';
import { DMIO, type TestProcess } from '../process/test-process.ts';

/** Returns the paths of the images in a backup directory, oldest first. */
export function listImages(directory: string): string[] {
  const names = existsSync(directory) ? readdirSync(directory).sort() : [];
  return names.filter((name) => name.endsWith('.img')).map((name) => join(directory, name));
}

/** Backs up "data" within the test process, which is faster than starting `dmio`. */
export async function backUpHere(
  sandbox: Sandbox,
  directory: string,
  options: Partial<BackupRequest> = {},
) {
  const daemon = new ControlConnection(sandbox.path('control.sock'));
  const warnings: string[] = [];
  const { report, damage } = await backUp(daemon, {
    name: 'data',
    snapshot: null,
    directory,
    onStart: () => Promise.resolve(),
    onWarning: (warning) => warnings.push(warning),
    onProgress: undefined,
    ...options,
  }).finally(() => daemon.close());
  return { ...report, warnings, damage };
}

/** Returns the state of the work image, or null if there is none. */
export function readWorkState(directory: string): TargetState | null {
  try {
    const text = readFileSync(join(directory, 'next.part.json'), 'utf8');
    return (JSON.parse(text) as { state: TargetState }).state;
  } catch {
    return null;
  }
}

/**
 * Starts `dmio backup` with a bandwidth limit that keeps it running, and resolves once it has
 * recorded progress with its own snapshot.
 */
export function startSlowBackup(sandbox: Sandbox, directory: string): Promise<TestProcess> {
  const manifests = listImages(directory).map((image) => readFileSync(`${image}.json`, 'utf8'));
  const earlier = manifests.join() + JSON.stringify(readWorkState(directory));
  const args = ['--json', 'backup', 'data', directory, '--bandwidth-limit', '16K'];
  return startProgram(sandbox.dir, DMIO, '--control', 'control.sock', ...args).waitUntil(() => {
    const { copyingId = null, ranges = [] } = readWorkState(directory) ?? {};
    return (
      copyingId !== null && !earlier.includes(copyingId) && ranges[0]?.checkpointId === copyingId
    );
  });
}
