import { ERRNO } from '../../base/errno.ts';
import { isLastCopyOfSome } from './last-copy.ts';
import { DEFAULT_LEG_TIMEOUT_MS, type Leg } from './leg.ts';
import { readOnce } from '../format/read.ts';
import type { Mirror } from '../state.ts';

/**
 * An idle mirror does not notice that a leg has gone. So before an operator takes `leg` out the other members are asked
 * for a block each, until those that have answered hold all that it has. `done` is told, once and from the loop, who is
 * silent and would be needed; nobody: the record speaks true. An error does to a leg what it always does; silence
 * does nothing: who is asked for may be just as gone. Nobody waits for longer than the others' time-outs.
 */
export function askOthers(set: Mirror, leg: Leg, done: (silent: readonly Leg[]) => void): void {
  const isNeeded = leg.state === 'in-sync' && !isLastCopyOfSome(set, leg);
  const silent = new Set(isNeeded ? set.legs.filter((one) => one !== leg && isMember(one)) : []);
  let open = silent.size;
  let isTold = false;
  const waitMs = Math.max(
    ...[...silent].map(({ timeoutMs }) => timeoutMs || DEFAULT_LEG_TIMEOUT_MS),
  );
  const late = (): void => {
    open = 0;
    look();
  };
  const timer = silent.size === 0 ? null : set.clock.after(waitMs, late);
  const look = (): void => {
    if (isTold) return;
    const answering = set.legs.filter((one) => !silent.has(one));
    const isLast = isNeeded && isLastCopyOfSome({ legs: answering, gapped: set.gapped }, leg);
    if (isLast && open > 0) return;
    isTold = true;
    timer?.cancel();
    done(isLast ? [...silent] : []);
  };
  set.loop.defer({ complete: look });
  for (const other of silent) {
    askForBlock(set, other, (errno) => {
      open -= 1;
      if (errno !== ERRNO.ETIMEDOUT && errno !== ERRNO.ENOTCONN) {
        if (errno !== ERRNO.OK) set.legErrors.noteReadError(other, 0, set.blockSectors, errno);
        silent.delete(other);
      }
      look();
    });
  }
}

function isMember({ state, device }: Leg): boolean {
  return state === 'in-sync' && device !== null;
}

function askForBlock(set: Mirror, leg: Leg, done: (errno: number) => void): void {
  if (leg.device === null) return;
  leg.enter();
  readOnce(set.client, leg.device, leg.startSector, set.blockSectors, (errno) => {
    leg.leave();
    done(errno);
  });
}
