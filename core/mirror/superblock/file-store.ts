/*
 * Persists the leg states of a mirror whose legs have no superblocks (the `core` and `disk` logs,
 * and external metadata). The only superblock is then in the mirror state file, a small file apart
 * from the legs (state-file.ts).
 */

import { assert } from '../../base/assert.ts';
import type { Mirror } from '../state.ts';
import type { CommonSuperblock } from '../format/superblock.ts';
import type { MirrorStateFile } from './state-file.ts';
import { BitmapBarrier } from './bitmap-barrier.ts';
import {
  toLegEntryFields,
  buildCommonSuperblock,
  type SuperblockUpdate,
  type MirrorIdentity,
  type MirrorSize,
} from './update.ts';
import type { SuperblockStore } from './store.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

/**
 * Returns the superblock that records `update` in the mirror state file under the given sequence
 * number. The legs store no updates of their own, so every leg entry simply names this update and
 * its generation.
 */
export function buildStateFileSuperblock(
  identity: MirrorIdentity,
  size: MirrorSize,
  update: SuperblockUpdate,
  sequence: number,
): CommonSuperblock {
  const { generation } = update;
  const last = { run: identity.run, sequence };
  const entryFields = { changedGeneration: generation, clearedWhenLeft: 0, last };
  const legs = update.legs.map((leg) => {
    assert(leg.uuid !== undefined, 'a leg in a mirror state file has no UUID');
    return { ...toLegEntryFields(leg), ...entryFields, uuid: leg.uuid };
  });
  const updateFields = { sequence, clearedGeneration: generation, legs };
  return buildCommonSuperblock(identity, size, update, updateFields);
}

/**
 * A superblock store that writes only the mirror state file. That file alone decides which legs are
 * in sync, because the legs have no metadata that could contradict it.
 */
export class FileSuperblockStore implements SuperblockStore {
  private readonly identity: MirrorIdentity;
  private readonly file: MirrorStateFile;
  private readonly bitmapBarrier = new BitmapBarrier();
  private sequence: number;
  private mirror: Mirror | null = null;

  constructor(identity: MirrorIdentity, file: MirrorStateFile) {
    this.identity = identity;
    this.file = file;
    this.sequence = identity.sequence;
  }

  get errorMessage(): StateFileUnwritable | null {
    return this.file.errorMessage;
  }

  attach(mirror: Mirror): void {
    this.mirror = mirror;
    this.file.attach(mirror);
  }

  /**
   * Writes any out-of-sync bitmaps that the update depends on, and then the superblock. `done`
   * receives 0 once the update is durable, or an errno.
   */
  commit(update: SuperblockUpdate, done: (errno: number) => void): void {
    const { mirror } = this;
    assert(mirror !== null, 'the superblock store is not attached to a mirror');
    this.bitmapBarrier.write(mirror, this.bitmapBarrier.findPendingLegs(mirror.legs), (errno) => {
      if (errno !== 0) {
        done(errno);
        return;
      }
      this.sequence += 1;
      this.file.write(buildStateFileSuperblock(this.identity, mirror, update, this.sequence), done);
    });
  }

  /** Calls `done` when no superblock write is in flight. */
  drain(done: () => void): void {
    this.file.drain(done);
  }
}
