import { ERRNO } from '../../base/errno.ts';
import { holdsLastCopy } from './last-copy.ts';
import { DEFAULT_LEG_TIMEOUT_MS, type Leg } from './leg.ts';
import { readSectors } from '../format/read.ts';
import type { Mirror } from '../state.ts';

/**
 * An idle mirror does not notice that a leg has gone. So before an operator takes `leg` out the other members are asked
 * for a block each, until those that have answered hold all that it has. `done` is told, once and from the loop, who is
 * silent and would be needed; nobody: the record speaks true. An error does to a leg what it always does; silence
 * does nothing: who is asked for may be just as gone. Nobody waits for longer than the others' time-outs.
 */
export function probeOtherLegs(
  mirror: Mirror,
  leg: Leg,
  done: (unresponsive: readonly Leg[]) => void,
): void {
  const needsProbe = leg.state === 'in-sync' && !holdsLastCopy(mirror, leg);
  const unresponsive = new Set(
    needsProbe ? mirror.legs.filter((other) => other !== leg && isInSyncWithDevice(other)) : [],
  );
  let pendingProbes = unresponsive.size;
  let isFinished = false;
  const waitMs = Math.max(
    ...[...unresponsive].map(({ timeoutMs }) => timeoutMs || DEFAULT_LEG_TIMEOUT_MS),
  );
  const onTimeout = (): void => {
    pendingProbes = 0;
    finishIfDecided();
  };
  const timer = unresponsive.size === 0 ? null : mirror.clock.after(waitMs, onTimeout);
  const finishIfDecided = (): void => {
    if (isFinished) return;
    const responsive = mirror.legs.filter((other) => !unresponsive.has(other));
    const isLastCopy =
      needsProbe && holdsLastCopy({ legs: responsive, badBlocks: mirror.badBlocks }, leg);
    if (isLastCopy && pendingProbes > 0) return;
    isFinished = true;
    timer?.cancel();
    done(isLastCopy ? [...unresponsive] : []);
  };
  mirror.loop.defer({ complete: finishIfDecided });
  for (const other of unresponsive) {
    readProbeBlock(mirror, other, (errno) => {
      pendingProbes -= 1;
      if (errno !== ERRNO.ETIMEDOUT && errno !== ERRNO.ENOTCONN) {
        if (errno !== ERRNO.OK)
          mirror.legErrors.handleReadError(other, 0, mirror.blockSectors, errno);
        unresponsive.delete(other);
      }
      finishIfDecided();
    });
  }
}

function isInSyncWithDevice({ state, device }: Leg): boolean {
  return state === 'in-sync' && device !== null;
}

function readProbeBlock(mirror: Mirror, leg: Leg, done: (errno: number) => void): void {
  if (leg.device === null) return;
  leg.beginIo();
  readSectors(mirror.ioClient, leg.device, leg.startSector, mirror.blockSectors, (errno) => {
    leg.finishIo();
    done(errno);
  });
}
