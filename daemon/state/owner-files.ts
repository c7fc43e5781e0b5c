/**
 * Stores the owner of each NBD export in owners/NAME.json in the state directory.
 *
 * A mirror can use an export as a leg, and presents a writer epoch (`number`; see
 * core/nbd/writer.ts) when it connects. A host that takes over the mirror presents a higher epoch.
 * The owner is the writer with the highest epoch. Storing the owner lets the daemon keep rejecting
 * the mirror's previous host after a restart.
 */
import * as z from 'zod';

import { UNREACHABLE_WRITER_NUMBER, type StoredOwner } from '../../core/nbd/writer.ts';
import type { OwnerStore } from '../nbd/server/owners.ts';
import { FencingFiles } from './fencing-files.ts';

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
export class OwnerFiles extends FencingFiles<StoredOwner> implements OwnerStore {
  constructor(dir: string) {
    super(dir, {
      kind: 'owner file',
      remedy: 'Restore the file, or delete it if no mirror uses this export as a leg',
      spareSuffix: 'owner',
      schema: ownerSchema,
    });
  }
}
