import { ERRNO } from '../../base/errno.ts';
import type { Mirror } from '../state.ts';
import { IDLE_TICKS, type IdleTask } from './idle-timer.ts';

/**
 * Of a set without a log of regions, whose cleaner would see to it: it is flushed once, when nothing has been written
 * for a while and not all of it is flushed. A leg that has lost some of that, as a server that was killed and is back,
 * says so to a FLUSH only; its clients may send none for days, and until then it would count as in sync.
 */
export class IdleFlush implements IdleTask {
  private readonly mirror: Mirror;
  private idleTicks = 0;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
  }

  onWrite(): void {
    this.idleTicks = 0;
  }

  get hasWork(): boolean {
    return this.mirror.unflushed.count > 0 || this.mirror.flushingRegions.count > 0;
  }

  tick(): boolean {
    this.idleTicks += 1;
    return this.idleTicks >= IDLE_TICKS && this.hasWork;
  }

  runPass(isFinal: boolean, done: (errno: number) => void): void {
    if (isFinal) done(ERRNO.OK);
    else this.mirror.flush(done);
  }
}
