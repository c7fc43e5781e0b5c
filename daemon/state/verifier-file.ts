/**
 * Passes the write verifiers (core/remote/write-verifiers.ts) to the next daemon. Errors are only
 * logged, because a client that finds a new verifier assumes the worst.
 */
import * as z from 'zod';

import type { Log } from '../../core/base/ports.ts';
import type { WriteVerifiers } from '../../core/remote/write-verifiers.ts';
import { readStateJson } from '../host/os/state-reader.ts';
import { describeError } from '../host/os/system-error.ts';
import { withTimeout } from '../host/os/timing.ts';
import { removeFileDurably, writeFileAtomic } from './atomic-file.ts';
import { HANG_MS } from './cache.ts';

const schema = z.array(z.tuple([z.string(), z.string().regex(/^[0-9a-f]{16}$/)]));

/** Reads the file and deletes it, so that no verifier survives a crash of this daemon. */
export async function takeVerifiers(
  path: string,
  { inherited }: WriteVerifiers,
  log: Log,
): Promise<void> {
  try {
    const stored = readStateJson({ path, kind: 'verifier file', remedy: 'Delete it' }, schema);
    if (stored === null) return;
    if ((await withTimeout(removeFileDurably(path, '+verifiers'), HANG_MS, 'hung')) === 'hung')
      throw new Error(`the removal of ${path} hangs`);
    for (const [name, verifier] of stored) inherited.set(name, verifier);
  } catch (error) {
    log.warn({ why: describeError(error) }, 'the exports get new write verifiers');
  }
}

/** Stores the verifiers of the exports that have stopped with a successful sync. */
export async function saveVerifiers(
  path: string,
  { kept }: WriteVerifiers,
  log: Log,
): Promise<void> {
  if (kept.size === 0) return;
  await writeFileAtomic(path, Buffer.from(JSON.stringify([...kept]))).catch((error: unknown) => {
    log.warn({ why: describeError(error) }, 'cannot save the write verifiers');
  });
}
