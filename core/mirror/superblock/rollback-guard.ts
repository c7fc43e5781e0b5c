/*
 * Keeps a copy of the latest superblock of a RAID 1 mirror in the mirror state file, a file on this
 * host apart from the legs, so that the next assembly can detect outdated legs.
 *
 * The superblocks on the legs decide which legs are in sync, but they cannot reveal that all
 * present legs are old, for example after a restore from images. The daemon therefore refuses to
 * start a mirror whose legs have missed the update in the state file (`hasMissedUpdate`).
 *
 * The file is written after the legs, because in the opposite order a crash between the two writes
 * would cause a healthy mirror to be refused. It is written before the commit completes, and thus
 * before any acknowledgment that depends on the update. An error on the file is reported, but fails
 * neither the commit nor a leg. A write that hangs counts as an error after a few seconds.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { SuperblockContext } from '../state.ts';
import type { CommonSuperblock } from '../format/superblock.ts';
import type { MirrorStateFile } from './state-file.ts';
import type { LegSuperblockStore } from './leg-store.ts';
import type { SuperblockUpdate } from './update.ts';
import type { SuperblockStore } from './store.ts';
import type { StateUnwritable } from '../../base/reasons.ts';

/** How long a commit waits for the file, whose filesystem may be frozen or on a hung disk. */
const FILE_TIMEOUT_MS = 5000;

type GuardedStore = Pick<LegSuperblockStore, 'attach' | 'commit' | 'lastWritten' | 'drain'>;

/**
 * A superblock store that commits to the legs through `legStore`, and then copies the update to the
 * mirror state file.
 */
export class RollbackGuardStore implements SuperblockStore {
  private readonly legStore: GuardedStore;
  private file: MirrorStateFile | null;
  private mirror: SuperblockContext | null = null;
  /** True from the timeout of a write to the file until the file has caught up. Commits do not wait then. */
  private isFileStalled = false;
  /**
   * The last superblock that an in-sync leg stored. `commit` may since have set the `lost` flag in
   * this object.
   */
  latest: CommonSuperblock;

  /**
   * `file` is null if the file could not be opened. `latest` is the authoritative superblock that
   * assembly found on the legs.
   */
  constructor(legStore: GuardedStore, file: MirrorStateFile | null, latest: CommonSuperblock) {
    this.legStore = legStore;
    this.file = file;
    this.latest = latest;
  }

  get stateFileError(): StateUnwritable | null {
    return this.file?.stateFileError ?? null;
  }

  /** False if the file is not open, or its last write has failed or is late. */
  get isFileCurrent(): boolean {
    return this.file?.stateFileError === null && !this.isFileStalled;
  }

  /** Gives a file to a mirror that has none. The next commit writes it. */
  setFile(file: MirrorStateFile): void {
    assert(this.file === null, 'the mirror already has a state file');
    this.file = file;
    if (this.mirror !== null) file.attach(this.mirror);
  }

  /** Stops using the file, and calls `done` when its writes have ended, so that it can be closed. */
  releaseFile(done: () => void): void {
    const { file } = this;
    this.file = null;
    if (file === null) done();
    else file.drain(done);
  }

  attach(mirror: SuperblockContext): void {
    this.mirror = mirror;
    this.file?.attach(mirror);
    this.legStore.attach(mirror);
  }

  drain(done: () => void): void {
    this.legStore.drain(() => (this.file === null ? done() : this.file.drain(done)));
  }

  /**
   * Commits `update` to the legs. If at least one in-sync leg stored the update, the method then
   * copies it to the file. Every update is copied, because the mirror could otherwise start from a
   * clone that was made since the last copy. `done` always receives the result from the legs.
   *
   * If the commit to the legs fails, the file is normally left alone. The exception is an update
   * with the `lost` flag, which means that a flush failed on all in-sync legs. The previous
   * superblock is then saved with that flag set.
   */
  commit(update: SuperblockUpdate, done: (errno: number) => void): void {
    this.legStore.commit(update, (errno) => {
      const { lastWritten } = this.legStore;
      if (errno === ERRNO.OK && lastWritten !== null) this.latest = lastWritten;
      // `lost` means that a flush failed on all in-sync legs. Such legs may also reject the
      // superblock that records this, so save the flag in the file anyway.
      else if (update.lost) this.latest = { ...this.latest, lost: true };
      else {
        done(errno);
        return;
      }
      if (this.file === null || this.isFileStalled) done(errno);
      else this.writeFile(this.file, () => done(errno));
    });
  }

  /**
   * Writes `latest` to the file, and calls `done` when that has ended or has taken FILE_TIMEOUT_MS. A late
   * write is followed by another one if updates have been committed in the meantime.
   */
  private writeFile(file: MirrorStateFile, done: () => void): void {
    assert(this.mirror !== null, 'the store is not attached to a mirror');
    const written = this.latest;
    const timer = this.mirror.clock.after(FILE_TIMEOUT_MS, () => {
      this.isFileStalled = true;
      file.reportWriteResult(ERRNO.TIMED_OUT);
      done();
    });
    file.write(written, () => {
      timer.cancel();
      if (this.isFileStalled) this.catchUp(file, written);
      else done();
    });
  }

  private catchUp(file: MirrorStateFile, written: CommonSuperblock): void {
    const { latest } = this;
    if (latest === written) this.isFileStalled = false;
    else file.write(latest, () => this.catchUp(file, latest));
  }
}
