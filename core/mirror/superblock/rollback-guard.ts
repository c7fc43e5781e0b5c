import { ERRNO } from '../../base/errno.ts';
import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';
import type { CommonSuperblock, LegMetadata } from '../format/superblock.ts';
import type { FileSuperblock } from './state-file.ts';
import type { LegSuperblocks } from './leg-store.ts';
import type { MirrorRecord } from './update.ts';
import type { MirrorRecorder } from './store.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

type GuardedWord = Pick<LegSuperblocks, 'attach' | 'record' | 'said' | 'settle' | 'strangeness'>;

/** While nobody comes or goes the set file gets one superblock of so many: every half minute, or two. */
const TOLD_EVERY = 12;

/**
 * The legs say who is in sync. The last superblock that this host has seen is in the set file, too, as a guard: legs
 * that have missed it are not started here (`hasMissed`).
 *
 * It goes there when the legs have it, and before anything is acknowledged that depends on it. The other way round a
 * crash in between would refuse a good set. A set file that cannot be written keeps nobody waiting and no leg out.
 */
export class GuardedLegs implements MirrorRecorder {
  private readonly legs: GuardedWord;
  private readonly file: FileSuperblock;
  /** The last that the legs have taken. */
  private last: CommonSuperblock;
  private told = '';
  private toldSequence = 0;

  /** `last`: what the legs said at the start. */
  constructor(legs: GuardedWord, file: FileSuperblock, last: CommonSuperblock) {
    this.legs = legs;
    this.file = file;
    this.last = last;
  }

  get problem(): StateFileUnwritable | null {
    return this.file.problem;
  }

  attach(set: Mirror): void {
    this.file.attach(set);
    this.legs.attach(set);
  }

  strangeness(leg: Leg, found: LegMetadata): string | null {
    return this.legs.strangeness(leg, found);
  }

  settle(done: () => void): void {
    this.legs.settle(() => this.file.settle(done));
  }

  record(state: MirrorRecord, done: (errno: number) => void): void {
    this.legs.record(state, (errno) => {
      const { said } = this.legs;
      if (errno === ERRNO.OK && said !== null) this.last = said;
      // Legs that cannot flush may not take the note of it either.
      else if (state.lost) this.last = { ...this.last, lost: true };
      else {
        done(errno);
        return;
      }
      const who = whoIsIn(this.last);
      if (who === this.told && this.last.sequence < this.toldSequence + TOLD_EVERY) {
        done(errno);
        return;
      }
      this.file.write(this.last, (fileErrno) => {
        this.told = fileErrno === ERRNO.OK ? who : '';
        this.toldSequence = this.last.sequence;
        done(errno);
      });
    });
  }
}

/** What the next start must know before anybody relies on it. */
function whoIsIn({ clean, lost, legs }: CommonSuperblock): string {
  const each = legs.map(({ uuid, name, state, writeMostly, failedByHand, replaces }) => {
    return [uuid, name, state, writeMostly, failedByHand, replaces];
  });
  return JSON.stringify([clean, lost, each]);
}
