import { ERRNO } from '../../base/errno.ts';
import type { Mirror } from '../state.ts';
import { TURNS, type Chore } from './idle-timer.ts';

/**
 * Of a set without a log of regions, whose cleaner would see to it: it is flushed once, when nothing has been written
 * for a while and not all of it is flushed. A leg that has lost some of that, as a server that was killed and is back,
 * says so to a FLUSH only; its clients may send none for days, and until then it would count as in sync.
 */
export class IdleFlush implements Chore {
  private readonly set: Mirror;
  private quietTurns = 0;

  constructor(set: Mirror) {
    this.set = set;
  }

  wasWritten(): void {
    this.quietTurns = 0;
  }

  get isDue(): boolean {
    return this.set.unflushed.count > 0 || this.set.covered.count > 0;
  }

  turn(): boolean {
    this.quietTurns += 1;
    return this.quietTurns >= TURNS && this.isDue;
  }

  pass(isLast: boolean, done: (errno: number) => void): void {
    if (isLast) done(ERRNO.OK);
    else this.set.flush(done);
  }
}
