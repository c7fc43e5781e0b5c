import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { ClientOp } from '../model/client-op.ts';
import { at } from '../util/at.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, getInSyncLegs, type Checker } from './checker.ts';
import { isFlushOrFua } from './d8-writeback-error.ts';

export const lastCopyChecker: Checker = {
  name: 'I10',
  description:
    'a client sees an error only where no copy is left, and the last copy is never put out',
  onOpDone(sim, op) {
    if (getInSyncLegs(sim).length === 0) fail(lastCopyChecker, 'no member is left');
    if (op.error === ERRNO.OK || isErrorAllowed(sim, op)) return;
    fail(lastCopyChecker, `${String(op)} ended with errno ${op.error}`);
  },
};

/** A superblock was cut short by a crash: the leg without faults has to be filled again, and is no copy. */
export function isAnchorOutOfSync(sim: Simulation): boolean {
  // Asked at every event.
  if (sim.native === null) return false;
  const { atlas, anchor } = sim.options;
  const inSync = getInSyncLegs(sim);
  if (atlas !== 'latent') return !inSync.includes(anchor);
  for (const leg of sim.redundantLegs) if (!inSync.includes(leg)) return true;
  return false;
}

/** A superblock or a part of the map is stuck on the leg without faults: nobody could do without it. */
export function isAnchorStalled(sim: Simulation): boolean {
  const { metaFaultEvery, anchor } = sim.options;
  return metaFaultEvery > 0 && at(sim.disks, anchor).stalledUntilMs > sim.clock.nowMs();
}

function isErrorAllowed(sim: Simulation, op: ClientOp): boolean {
  if (op.error === ERRNO.EOPNOTSUPP) {
    return op.op === REQ_OP.WRITE_ZEROES || op.op === REQ_OP.DISCARD;
  }
  if (sim.stateFile.failures > op.storeFailuresAtSubmit) return true;
  if (isAnchorOutOfSync(sim)) return true;
  // By md's rule, whatever sectors of the others nobody has found to be unreadable yet.
  if (sim.options.atlas === 'latent' && sim.hasReadErrorEjection) return true;
  // Of a loss before the members of today had joined (D8): he is owed it, or it is still to be written again.
  const isBroken = sim.options.atlas === 'broken';
  if (isBroken || sim.hasLossWithoutAnchor) {
    if (isFlushOrFua(op) && isWritebackErrorPending(sim, op)) return true;
    // All that were members while it was under way failed to keep something: its mark, perhaps.
    if (op.isWrite && sim.daemon.mirror.writebackErrors.serial > op.errorSerialAtSubmit)
      return true;
  }
  if (!isBroken) return false;
  // Every member has given an error since the call, or before it and has been given up there.
  return getInSyncLegs(sim).every((leg) => at(sim.disks, leg).lastFaultStep >= 0);
}

function isWritebackErrorPending(
  { unreportedErrors, daemon, frontend }: Simulation,
  { origin, sawLostWrites, error }: ClientOp,
): boolean {
  const { legs, writebackErrors: losses } = daemon.mirror;
  // Who was told and lost his connection may not have heard: the next one is told again (io/writeback-errors.ts).
  if (frontend !== null && error === losses.errno) return true;
  return (
    sawLostWrites ||
    unreportedErrors.has(origin) ||
    legs.some(({ lostWrites }) => lostWrites.count > 0)
  );
}
