import { assert } from '../../base/assert.ts';
import type { Mirror } from '../state.ts';
import type { CommonSuperblock } from '../format/superblock.ts';
import type { FileSuperblock } from './state-file.ts';
import { LacksFirst } from './bitmap-barrier.ts';
import {
  entryOfRecord,
  commonSuperblockOf,
  type MirrorRecord,
  type SetIdentity,
  type SetSize,
} from './update.ts';
import type { MirrorRecorder } from './store.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

/** What a set file says of a set whose legs carry nothing. */
export function filedSuperblock(
  identity: SetIdentity,
  size: SetSize,
  record: MirrorRecord,
  sequence: number,
): CommonSuperblock {
  const { generation } = record;
  const last = { run: identity.run, sequence };
  const rest = { changedGeneration: generation, clearedWhenLeft: 0, last };
  const legs = record.legs.map((leg) => {
    assert(leg.uuid !== undefined, 'a leg in a mirror state file has no UUID');
    return { ...entryOfRecord(leg), ...rest, uuid: leg.uuid };
  });
  const more = { sequence, clearedGeneration: generation, legs };
  return commonSuperblockOf(identity, size, record, more);
}

/** The set file alone says who is in sync: the legs carry nothing, so none can speak against it. */
export class FileRecorder implements MirrorRecorder {
  private readonly identity: SetIdentity;
  private readonly file: FileSuperblock;
  private readonly lacks = new LacksFirst();
  private sequence: number;
  private set: Mirror | null = null;

  constructor(identity: SetIdentity, file: FileSuperblock) {
    this.identity = identity;
    this.file = file;
    this.sequence = identity.sequence;
  }

  get problem(): StateFileUnwritable | null {
    return this.file.problem;
  }

  attach(set: Mirror): void {
    this.set = set;
    this.file.attach(set);
  }

  record(state: MirrorRecord, done: (errno: number) => void): void {
    const { set } = this;
    assert(set !== null, 'the recorder is not attached to a mirror');
    this.lacks.write(set, this.lacks.dueOf(set.legs), (errno) => {
      if (errno !== 0) {
        done(errno);
        return;
      }
      this.sequence += 1;
      this.file.write(filedSuperblock(this.identity, set, state, this.sequence), done);
    });
  }

  settle(done: () => void): void {
    this.file.settle(done);
  }
}
