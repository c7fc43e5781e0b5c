/** A mirror that holds its clients (`--on-peer-loss`): what is refused meanwhile. */
import { ControlError } from '../../core/control/error.ts';
import { formatPeerLossMessage } from '../../core/control/on-peer-loss.ts';
import type { MirrorDevice } from '../../core/mirror/mirror.ts';

export function listAwaitedLegs(mirror: MirrorDevice | null): readonly string[] {
  return mirror?.peerLossGate.awaitedLegs.map(({ name }) => name) ?? [];
}

/** Null: it does not hold them. */
export function ioSuspendedError(mirror: MirrorDevice | null): ControlError | null {
  const waitsFor = listAwaitedLegs(mirror);
  if (mirror === null || waitsFor.length === 0) return null;
  return new ControlError(
    'busy',
    formatPeerLossMessage({ name: mirror.name, onPeerLoss: mirror.peerLossGate.policy, waitsFor }),
  );
}

/** For what needs a record. @throws ControlError busy */
export function checkIoNotSuspended(mirror: MirrorDevice | null): void {
  const error = ioSuspendedError(mirror);
  if (error !== null) throw error;
}
