/*
 * Verifies that the remaining legs of a RAID 1 mirror respond before an operator fails or removes a
 * leg. An idle mirror may not have noticed that another in-sync leg has gone, so the recorded
 * states alone could let the operator remove the only working copy.
 */

import { ERRNO } from '../../base/errno.ts';
import { runTaskNow } from '../../block/task.ts';
import { holdsLastCopy } from './last-copy.ts';
import { DEFAULT_LEG_TIMEOUT_MS, type Leg } from './leg.ts';
import { readSectors } from '../format/read.ts';
import type { LegMonitorContext } from '../state.ts';

/**
 * Reads one block from every other in-sync leg, in parallel, and waits until the legs that have
 * responded hold all the data of `leg`.
 *
 * `done` is called once, from the event loop, at the latest after the longest timeout of those
 * legs. The callback receives an empty list if the legs that responded hold all that data, and
 * otherwise the legs that did not respond. No probe is sent, and the list is empty, if `leg` is not
 * in sync or is already known to hold the last copy of some data.
 *
 * A read error counts as a response, and is handled like any other read error. A timeout or
 * disconnect does not fail the probed leg here, because `leg` may be just as unreachable.
 */
export function probeOtherLegs(
  mirror: LegMonitorContext,
  leg: Leg,
  done: (unresponsive: readonly Leg[]) => void,
): void {
  const needsProbe = leg.state === 'in-sync' && !holdsLastCopy(mirror, leg);
  const unresponsive = new Set(
    needsProbe ? mirror.legs.filter((other) => other !== leg && other.state === 'in-sync') : [],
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
      needsProbe && holdsLastCopy({ legs: responsive, skippedBlocks: mirror.skippedBlocks }, leg);
    if (isLastCopy && pendingProbes > 0) return;
    isFinished = true;
    timer?.cancel();
    done(isLastCopy ? [...unresponsive] : []);
  };
  mirror.loop.defer({ complete: finishIfDecided });
  for (const other of unresponsive) {
    readProbeBlock(mirror, other, (errno) => {
      pendingProbes -= 1;
      if (errno !== ERRNO.TIMED_OUT && errno !== ERRNO.DISCONNECTED) {
        if (errno !== ERRNO.OK)
          mirror.legErrors.handleReadError(other, 0, mirror.blockSectors, errno);
        unresponsive.delete(other);
      }
      finishIfDecided();
    });
  }
}

function readProbeBlock(mirror: LegMonitorContext, leg: Leg, done: (errno: number) => void): void {
  leg.beginIo();
  mirror.heartbeat.commandProbes += 1;
  runTaskNow(
    readSectors(mirror.ioClient, leg.attachedDevice, 0, mirror.blockSectors),
    ({ errno }) => {
      leg.finishIo();
      mirror.heartbeat.commandProbes -= 1;
      done(errno);
    },
  );
}
