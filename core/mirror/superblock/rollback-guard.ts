import { ERRNO } from '../../base/errno.ts';
import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';
import type { CommonSuperblock, LegMetadata } from '../format/superblock.ts';
import type { MirrorStateFile } from './state-file.ts';
import type { LegSuperblockStore } from './leg-store.ts';
import type { SuperblockUpdate } from './update.ts';
import type { SuperblockStore } from './store.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

type GuardedStore = Pick<
  LegSuperblockStore,
  'attach' | 'commit' | 'lastWritten' | 'drain' | 'checkReturningLeg'
>;

/** While nobody comes or goes the set file gets one superblock of so many: every half minute, or two. */
const GUARD_WRITE_INTERVAL = 12;

/**
 * The legs say who is in sync. The last superblock that this host has seen is in the set file, too, as a guard: legs
 * that have missed it are not started here (`hasMissedUpdate`).
 *
 * It goes there when the legs have it, and before anything is acknowledged that depends on it. The other way round a
 * crash in between would refuse a good set. A set file that cannot be written keeps nobody waiting and no leg out.
 */
export class RollbackGuardStore implements SuperblockStore {
  private readonly legStore: GuardedStore;
  private readonly file: MirrorStateFile;
  /** The last that the legs have taken. */
  private latest: CommonSuperblock;
  private savedMembership = '';
  private savedSequence = 0;

  /** `last`: what the legs said at the start. */
  constructor(legStore: GuardedStore, file: MirrorStateFile, latest: CommonSuperblock) {
    this.legStore = legStore;
    this.file = file;
    this.latest = latest;
  }

  get errorMessage(): StateFileUnwritable | null {
    return this.file.errorMessage;
  }

  attach(mirror: Mirror): void {
    this.file.attach(mirror);
    this.legStore.attach(mirror);
  }

  checkReturningLeg(leg: Leg, metadata: LegMetadata): string | null {
    return this.legStore.checkReturningLeg(leg, metadata);
  }

  drain(done: () => void): void {
    this.legStore.drain(() => this.file.drain(done));
  }

  commit(update: SuperblockUpdate, done: (errno: number) => void): void {
    this.legStore.commit(update, (errno) => {
      const { lastWritten } = this.legStore;
      if (errno === ERRNO.OK && lastWritten !== null) this.latest = lastWritten;
      // Legs that cannot flush may not take the note of it either.
      else if (update.lost) this.latest = { ...this.latest, lost: true };
      else {
        done(errno);
        return;
      }
      const membership = serializeMembership(this.latest);
      if (
        membership === this.savedMembership &&
        this.latest.sequence < this.savedSequence + GUARD_WRITE_INTERVAL
      ) {
        done(errno);
        return;
      }
      this.file.write(this.latest, (fileErrno) => {
        this.savedMembership = fileErrno === ERRNO.OK ? membership : '';
        this.savedSequence = this.latest.sequence;
        done(errno);
      });
    });
  }
}

/** What the next start must know before anybody relies on it. */
function serializeMembership({ clean, lost, legs }: CommonSuperblock): string {
  const entries = legs.map(({ uuid, name, state, writeMostly, failedByHand, replaces }) => {
    return [uuid, name, state, writeMostly, failedByHand, replaces];
  });
  return JSON.stringify([clean, lost, entries]);
}
