/*
 * Simulator checker for invariant C2: a closed NBD connection causes no further I/O on the device.
 *
 * An `IoOrigin` is the object that identifies the connection from which a bio came.
 */

import type { Bio } from '../../../core/block/bio.ts';
import { fail, type Checker } from './checker.ts';

/**
 * C2 is checked in two places, so this checker has no hooks of its own.
 *
 * 1. A request that was not completely received when its connection ended must never execute.
 *    `Simulation.markNeverExecuted` removes such a write from the reference model, so that its data
 *    would violate I15 (no invented data) or I5 (every in-sync leg holds valid data).
 * 2. Once a closed connection has no requests in flight, it must submit no bio.
 *    `checkNoIoAfterClose` checks this.
 */
export const noIoAfterCloseChecker: Checker = {
  name: 'C2',
  description: 'a closed connection causes no further I/O on the device',
};

/**
 * Identifies a closed connection. Every `IoOrigin` gets a serial number from one increasing
 * counter. These two numbers were taken from that counter just before and just after the server
 * created the connection's `IoOrigin`, whose serial number therefore lies strictly between them.
 */
interface ClosedConnection {
  readonly serialBefore: number;
  readonly serialAfter: number;
}

/** Fails if `bio` originates from one of the closed connections. */
export function checkNoIoAfterClose(closed: readonly ClosedConnection[], bio: Bio): void {
  const originSerial = bio.bufferRef?.origin?.createdSerial ?? 0;
  for (const { serialBefore, serialAfter } of closed) {
    if (serialBefore < originSerial && originSerial < serialAfter)
      fail(
        noIoAfterCloseChecker,
        `op ${bio.op} ${bio.sector}+${bio.sectors} came from a closed connection`,
      );
  }
}
