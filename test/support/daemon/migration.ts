import { runOrThrow } from '../process/run.ts';
import { createSparseFile, exportUri, ok, waitForSync } from './in-process.ts';

/** Runs the quoted commands of a message that explains how to copy data to the new mirror `data`. */
export async function runMigration(message: string, sizeBytes: number): Promise<void> {
  createSparseFile('SECOND_LEG', sizeBytes);
  for (const [, command = ''] of message.matchAll(/"([^"]+)"/g)) {
    if (command.startsWith('dmio ')) await ok(command.slice('dmio '.length));
    else await runOrThrow('sh', ['-c', command.replace(/URI$/, `'${exportUri('data')}'`)]);
  }
  await waitForSync();
}
