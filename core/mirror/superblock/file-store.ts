/*
 * Persists the leg states of a RAID 1 mirror whose legs have no superblocks. That is the case if
 * the write-intent bitmap is in memory (the `core` log) or in an external metadata file. The only
 * superblock is then in the mirror state file, a small file apart from the legs (state-file.ts).
 */

import { assert } from '../../base/assert.ts';
import type { SuperblockContext } from '../state.ts';
import type { MirrorStateFile } from './state-file.ts';
import { BitmapBarrier } from './bitmap-barrier.ts';
import type { SuperblockUpdate, MirrorIdentity } from './update.ts';
import type { SuperblockStore } from './store.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';
import { buildStateFileSuperblock } from '../assemble/read-only.ts';

/**
 * A superblock store that writes only the mirror state file. That file alone decides which legs are
 * in sync, because the legs have no metadata that could contradict it.
 */
export class FileSuperblockStore implements SuperblockStore {
  private readonly identity: MirrorIdentity;
  private readonly file: MirrorStateFile;
  private readonly bitmapBarrier = new BitmapBarrier();
  private sequence: number;
  private mirror: SuperblockContext | null = null;

  constructor(identity: MirrorIdentity, file: MirrorStateFile) {
    this.identity = identity;
    this.file = file;
    this.sequence = identity.sequence;
  }

  get errorMessage(): StateFileUnwritable | null {
    return this.file.errorMessage;
  }

  attach(mirror: SuperblockContext): void {
    this.mirror = mirror;
    this.file.attach(mirror);
  }

  /**
   * Writes `update` to the mirror state file under the next sequence number. `done` receives 0 once
   * the update is durable, or an errno.
   *
   * If the mirror uses an external metadata file, that file is the mirror state file, and also
   * holds an out-of-sync bitmap for each leg, which marks the regions that the leg has missed. If a
   * leg has just begun to resync or to need a full resync, its bitmap is written first, and an
   * error there fails the commit. Otherwise a crash could leave the new leg state next to an
   * outdated bitmap, and the next resync would skip regions that the leg needs. The `core` log
   * stores no such bitmaps and skips this step.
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

  drain(done: () => void): void {
    this.file.drain(done);
  }
}
