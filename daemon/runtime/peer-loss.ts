/** A mirror that holds its clients (`--on-peer-loss`): what is refused meanwhile. */
import { ControlError } from '../../core/control/error.ts';
import { heldWords } from '../../core/control/on-peer-loss.ts';
import type { MirrorSet } from '../../core/mirror/mirror.ts';

export function waitsForOf(set: MirrorSet | null): readonly string[] {
  return set?.hold.waitsFor.map(({ name }) => name) ?? [];
}

/** Null: it does not hold them. */
export function heldError(set: MirrorSet | null): ControlError | null {
  const waitsFor = waitsForOf(set);
  if (set === null || waitsFor.length === 0) return null;
  return new ControlError(
    'busy',
    heldWords({ name: set.name, onPeerLoss: set.hold.rule, waitsFor }),
  );
}

/** For what needs a record. @throws ControlError busy */
export function refuseWhileHeld(set: MirrorSet | null): void {
  const error = heldError(set);
  if (error !== null) throw error;
}
