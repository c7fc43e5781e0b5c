/**
 * Rejects management commands while a mirror's I/O is suspended by its peer-loss policy.
 *
 * With `--on-peer-loss wait-for-fence`, a mirror suspends client I/O and superblock
 * updates when it loses a leg from which another host could start the same
 * mirror. Continuing could make the two copies diverge (split brain). The mirror continues when the
 * leg returns or the other host is confirmed as fenced. This is unrelated to `dmio suspend`, which
 * these functions ignore.
 *
 * The policy also decides whether a mirror survives the takeover of a remote leg.
 */
import { createHash, randomUUID } from 'node:crypto';

import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { formatPeerLossMessage } from '../../../core/control/device-text.ts';
import type { OnPeerLoss } from '../../../core/control/on-peer-loss.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';

export function listAwaitedLegs(mirror: MirrorDevice | null): readonly string[] {
  return mirror?.peerLossGate.awaitedLegs.map(({ name }) => name) ?? [];
}

/** A random ID for each leg object, which differs after a restart and when a slot is reused. */
const legObjectIds = new WeakMap<Leg, string>();

/** Returns `DeviceStatus.legStatesToken`. The token differs even if a leg returns and is lost again. */
export function computeLegStatesToken({ legs }: MirrorDevice): string {
  const hash = createHash('sha256');
  for (const leg of legs) {
    const id = legObjectIds.get(leg) ?? randomUUID();
    legObjectIds.set(leg, id);
    hash.update(`${id} ${leg.transitionCount}\n`);
  }
  return hash.digest('hex').slice(0, 32);
}

/** Returns the error that explains the suspension, or null if I/O is not suspended. */
export function ioSuspendedError(mirror: MirrorDevice | null): ControlError | null {
  const waitsFor = listAwaitedLegs(mirror);
  if (mirror === null) return null;
  if (waitsFor.length === 0) {
    const legs = mirror.peerLossGate.awaitedLastLegs.map(({ name }) => name).join(' or ');
    const reason = `no in-sync leg of ${mirror.name} responds, so I/O is waiting for ${legs}`;
    return legs === '' ? null : new ControlError('busy', `${reason}. Restore the connection first`);
  }
  return new ControlError('busy', formatPeerLossMessage({ name: mirror.name, waitsFor }));
}

/**
 * Throws if I/O is suspended. Call this before an operation that needs a superblock update.
 * @throws ControlError with code `busy`
 */
export function checkIoNotSuspended(mirror: MirrorDevice | null): void {
  const error = ioSuspendedError(mirror);
  if (error !== null) throw error;
}

/**
 * Returns true if the mirror should continue without a leg that another host has taken over,
 * instead of stopping. All of these must hold:
 *
 * - The policy is `continue`. The mirror would then also continue if the leg were merely
 *   unreachable, so stopping could not guarantee anything.
 * - The mirror has at least two local legs, so that the remote leg is an additional copy, such as a
 *   backup. A mirror of one local and one remote leg is the usual layout for a manual failover.
 * - A local leg is in sync. That leg is locked, and no other host can have taken it.
 */
export function survivesTakeover(
  policy: OnPeerLoss,
  legs: readonly { readonly path: string; readonly state: string }[],
): boolean {
  const local = legs.filter(({ path }) => !isLegUri(path));
  return (
    policy === 'continue' && local.length >= 2 && local.some(({ state }) => state === 'in-sync')
  );
}
