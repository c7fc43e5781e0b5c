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

/** What a set file says of a set whose legs carry nothing. */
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

/** The set file alone says who is in sync: the legs carry nothing, so none can speak against it. */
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

  commit(update: SuperblockUpdate, done: (errno: number) => void): void {
    const { mirror } = this;
    assert(mirror !== null, 'the recorder is not attached to a mirror');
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
