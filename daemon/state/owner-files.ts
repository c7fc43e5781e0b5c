/**
 * Stores the owner of each NBD export in owners/NAME.json in the state directory.
 *
 * A mirror can use an export as a leg, and presents a writer epoch (`number`; see
 * core/nbd/writer.ts) when it connects. A host that takes over the mirror presents a higher epoch.
 * The owner is the writer with the highest epoch. Storing the owner lets the daemon keep rejecting
 * the mirror's previous host after a restart.
 */
import { mkdir } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import * as z from 'zod';

import { UNREACHABLE_WRITER_NUMBER, type StoredOwner } from '../../core/nbd/writer.ts';
import type { OwnerStore } from '../net/owners.ts';
import { readStateJson } from '../os/state-reader.ts';
import { AtomicFile, removeFileDurably, syncDir } from './atomic-file.ts';

const ownerSchema = z.strictObject({
  id: z.string(),
  activation: z.string(),
  // An impossibly high epoch means that the file is damaged. Accepting it would block all future
  // takeovers.
  number: z.int().positive().lt(UNREACHABLE_WRITER_NUMBER),
  host: z.string(),
  isReleased: z.boolean(),
  isPeer: z.literal(true).optional(),
});

/** Reads and writes the owner files in one directory, by export name. */
export class OwnerFiles implements OwnerStore {
  private readonly dir: string;

  constructor(dir: string) {
    this.dir = dir;
  }

  read(name: string): StoredOwner | null {
    const remedy = 'Restore the file, or delete it if no mirror uses this export as a leg';
    return readStateJson({ path: this.getPath(name), kind: 'owner file', remedy }, ownerSchema);
  }

  /**
   * Durably stores the owner of an export, and reserves space for the next owner, so that a
   * takeover also works when the filesystem is full.
   * @throws the error from the filesystem
   */
  async write(name: string, owner: StoredOwner): Promise<void> {
    const createdDir = await mkdir(this.dir, { recursive: true, mode: 0o700 });
    if (createdDir !== undefined) await syncDir(dirname(this.dir));
    const file = new AtomicFile(this.getPath(name), getSpareName(name));
    await file.replace(`${JSON.stringify(owner)}\n`, () => undefined);
  }

  remove(name: string): Promise<void> {
    return removeFileDurably(this.getPath(name), getSpareName(name));
  }

  private getPath(name: string): string {
    return join(this.dir, `${name}.json`);
  }
}

function getSpareName(name: string): string {
  return `${name}+owner.json`;
}
