/*
 * Simulator checker for invariant I10: the mirror never ejects its last copy of the data, and a
 * client gets an error only if no usable copy is left.
 *
 * The fault atlas (`options.atlas`) limits the injected faults, and so determines which errors are
 * legitimate. With `calm` there are no disk faults. With `anchor`, one leg (the anchor) has none.
 * With `latent`, legs have unreadable sectors, but each sector is readable on some leg. With
 * `broken`, every leg can fail.
 *
 * A writeback error is the error that each client must receive once after a flush has failed on all
 * in-sync legs. The writes that the flush should have covered are then called lost.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { isDeclined, REQ_OP } from '../../../core/block/op.ts';
import type { ClientOp } from '../model/client-op.ts';
import { at } from '../util/at.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, getInSyncLegs, type Checker, isListedAsBad } from './checker.ts';
import { isFlushOrFua } from './d8-writeback-error.ts';

export const lastCopyChecker: Checker = {
  name: 'I10',
  description: 'a client gets an error only if no copy is left, and the last copy is never ejected',
  onOpDone(sim, op) {
    if (getInSyncLegs(sim).length === 0) fail(lastCopyChecker, 'no in-sync leg is left');
    if (op.error === ERRNO.OK || isErrorAllowed(sim, op)) return;
    fail(lastCopyChecker, `${String(op)} failed with errno ${op.error} although a copy was left`);
  },
};

/**
 * Checks a leg that has just been ejected for an I/O error. The leg must not have a current copy of
 * a region that every in-sync leg has failed to read. A truncated leg has no trustworthy copy, and
 * the mirror waits for the return of a leg that another host could start from.
 */
export function checkEjection({ daemon: { mirror } }: Simulation, name: string): void {
  const leg = mirror.legs.find((candidate) => candidate.name === name);
  if (leg === undefined || leg.isActive || leg.health.isTruncated || leg.metadata.mayStartAlone)
    return;
  const inSync = mirror.legs.filter(({ state }) => state === 'in-sync');
  for (let region = 0; region < mirror.regions; region += 1) {
    if (leg.outOfSync.test(region) || mirror.skippedBlocks.test(region)) continue;
    if (inSync.every(({ outOfSync }) => outOfSync.test(region)))
      fail(lastCopyChecker, `${name} was ejected with the only readable copy of region ${region}`);
  }
}

/**
 * Returns true if a leg that should guarantee a good copy of the data is not in sync. Normally that
 * leg is the anchor. With the `latent` atlas, it is any leg that held a copy of a sector when the
 * simulator made another copy unreadable. Even a leg without disk faults can drop out of sync, for
 * example if a crash interrupts a write of its superblock.
 */
export function isAnchorOutOfSync(sim: Simulation): boolean {
  const { atlas, anchor } = sim.options;
  const inSync = getInSyncLegs(sim);
  if (atlas !== 'latent') return !inSync.includes(anchor);
  for (const leg of sim.redundantLegs) if (!inSync.includes(leg)) return true;
  return false;
}

/**
 * Returns true if the run injects faults into metadata I/O and the anchor is currently stalled.
 * Requests may then have to wait, because the mirror cannot continue without that leg.
 */
export function isAnchorStalled(sim: Simulation): boolean {
  const { metaFaultEvery, anchor } = sim.options;
  return metaFaultEvery > 0 && at(sim.disks, anchor).stalledUntilMs > sim.clock.nowMs();
}

/**
 * Returns true if the injected faults justify the error with which `op` completed. A mirror may
 * always decline WRITE_ZEROES and DISCARD. Other errors depend on the atlas, but are always
 * accepted while `isAnchorOutOfSync` is true.
 */
function isErrorAllowed(sim: Simulation, op: ClientOp): boolean {
  if (isDeclined(op.op, op.error)) return true;
  if (isAnchorOutOfSync(sim)) return true;
  // In `latent` mode, accept the error if the mirror has ejected a leg for too many read errors, as
  // md does. That leg may have had the only readable copy of sectors that the mirror did not yet
  // know to be bad on the other legs.
  if (sim.options.atlas === 'latent' && sim.hasReadErrorEjection) return true;
  // Writes may have been lost on all legs that were in sync at the time (invariant D8). The error
  // is legitimate if the client has yet to receive it or the data has yet to be rewritten.
  const isBroken = sim.options.atlas === 'broken';
  if (isBroken || sim.hasLossWithoutAnchor) {
    if (isFlushOrFua(op) && isWritebackErrorPending(sim, op)) return true;
    // Accept a write error if all in-sync legs lost a write while this request was in flight. The
    // lost write may have been the one that set this request's bit in the write-intent bitmap.
    if (op.isWrite && sim.daemon.mirror.writebackErrors.serial > op.errorSerialAtSubmit)
      return true;
  }
  // Even a leg without faults has no copy of a block that its resync has skipped.
  for (let i = 0; op.op === REQ_OP.READ && i < op.sectors; i += 1)
    if (isListedAsBad(sim, op.sector + i)) return true;
  if (!isBroken) return false;
  // Accept the error only if every in-sync leg has had a fault, before or during the request.
  return getInSyncLegs(sim).every((leg) => at(sim.disks, leg).lastFaultStep >= 0);
}

/** Returns true if an earlier loss of writes explains the error of this FLUSH or FUA request. */
function isWritebackErrorPending(
  { unreportedErrors, mayGetSecondError, daemon, frontend }: Simulation,
  { origin, sawLostWrites, error }: ClientOp,
): boolean {
  const { legs, writebackErrors } = daemon.mirror;
  // With NBD clients, always accept the errno of the mirror's writeback error. A client that loses
  // its connection may miss the error, so the next connection receives the error again
  // (core/mirror/writeback-errors.ts).
  if (frontend !== null && error === writebackErrors.errno) return true;
  return (
    sawLostWrites ||
    unreportedErrors.has(origin) ||
    legs.some(({ lostWrites }) => lostWrites.count > 0) ||
    mayGetSecondError.delete(origin)
  );
}
