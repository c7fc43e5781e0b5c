import type { Bio } from '../../../core/block/bio.ts';
import { fail, type Checker } from './checker.ts';

/**
 * Two halves. A request whose last byte had not come when its connection ended never happens: the model
 * is told so (World.markNeverExecuted), and whoever shows it breaks I15 or I5. And here: a connection with
 * nothing under way sends no bio.
 */
export const noIoAfterCloseChecker: Checker = {
  name: 'C2',
  description: 'after the end of a connection nothing of it reaches the device',
};

interface ClosedConnection {
  readonly serialBefore: number;
  readonly serialAfter: number;
}

export function checkNoIoAfterClose(closed: readonly ClosedConnection[], bio: Bio): void {
  const originSerial = bio.bufferRef?.origin?.createdSerial ?? 0;
  for (const { serialBefore, serialAfter } of closed) {
    if (serialBefore < originSerial && originSerial < serialAfter)
      fail(
        noIoAfterCloseChecker,
        `op ${bio.op} ${bio.sector}+${bio.sectors} of a connection that is over`,
      );
  }
}
