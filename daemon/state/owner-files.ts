/**
 * Stores the owner of each NBD export in owners/NAME.json in the state directory.
 *
 * A mirror can use an export as a leg, and presents a writer epoch (`number`; see
 * core/nbd/writer.ts) when it connects. A host that takes over the mirror presents a higher epoch.
 * The owner is the writer with the highest epoch. Storing the owner lets the daemon keep rejecting
 * the mirror's previous host after a restart.
 *
 * An export whose owner is unknown is read-only. On a dead filesystem, not even the absence of a file can
 * be looked up, which would make every export read-only. The names that may have a file are therefore kept
 * in memory, and in the runtime directory. An owner itself is never taken from a copy.
 */
import { readdirSync, statSync } from 'node:fs';
import * as z from 'zod';

import { UNREACHABLE_WRITER_NUMBER, type StoredOwner } from '../../core/nbd/writer.ts';
import { getErrorCode, isDiskError } from '../host/os/system-error.ts';
import type { OwnerStore } from '../nbd/server/owners.ts';
import { StateCopies } from './copies.ts';
import { PromiseFiles } from './promise-files.ts';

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
export class OwnerFiles extends PromiseFiles<StoredOwner> implements OwnerStore {
  private readonly copies: StateCopies;
  /** Includes every file in the directory, or is null if that is unknown. */
  private files: Set<string> | null = null;

  constructor(dir: string, copies = new StateCopies()) {
    super(dir, {
      kind: 'owner file',
      remedy: 'Restore the file, or delete it if no mirror uses this export as a leg',
      spareSuffix: 'owner',
      schema: ownerSchema,
    });
    this.copies = copies;
  }

  /** Notes which exports have a file. Call this once, after locking the state directory. */
  loadNames(): void {
    try {
      this.files = new Set(readdirSync(this.dir));
    } catch (error) {
      const kept = isDiskError(error) ? this.copies.readCopy(this.dir) : null;
      if (kept !== null) this.files = new Set(kept.toString().split('/'));
      else if (getErrorCode(error) === 'ENOENT') this.files = new Set();
    }
    this.keepNames();
  }

  override read(name: string): StoredOwner | null {
    try {
      statSync(this.getPath(name), { throwIfNoEntry: false });
    } catch (error) {
      if (isDiskError(error) && this.files?.has(`${name}.json`) === false) return null;
    }
    return super.read(name);
  }

  override write(name: string, owner: StoredOwner): Promise<void> {
    if (this.files?.has(`${name}.json`) === false) {
      this.files.add(`${name}.json`);
      this.keepNames();
    }
    return super.write(name, owner);
  }

  override async remove(name: string): Promise<void> {
    await super.remove(name);
    this.files?.delete(`${name}.json`);
    this.keepNames();
  }

  private keepNames(): void {
    this.copies.keep(this.dir, this.files && Buffer.from([...this.files].join('/')));
  }
}
