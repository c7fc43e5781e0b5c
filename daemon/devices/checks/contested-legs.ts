/**
 * Decides whether a mirror may start without a "contested" leg, which is an in-sync leg that an
 * unidentified process holds. The daemon's sandbox normally hides which process has a disk open.
 *
 * The danger is that the holder is another dmiod that runs the mirror from that leg, because a
 * start from the other legs would then cause a split brain. Such a daemon does not have the legs
 * that this one has opened, and records that in its superblocks when it starts, before it completes
 * any request. The contested leg then has an update that the open legs lack. If it has none, the
 * open legs hold every acknowledged write, and the contested leg is treated as missing.
 *
 * A second daemon that starts from the contested leg during or after this check is not detected.
 * That is equally true of any leg that is missing at the start, and the split brain is found when
 * the leg is re-added.
 */
import { hasMissedUpdate } from '../../../core/mirror/format/superblock.ts';
import { openErrorToControlError } from '../../fsio/classify-open-error.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { peekMetadata } from '../../legs/peek-metadata.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';

/**
 * Returns the result of `planning`, which plans the start from the legs that could be opened.
 * @throws ControlError with code `busy` if a contested leg has a newer or unreadable superblock, or
 *   if the mirror cannot start without the contested legs; otherwise any error of `planning`
 */
export async function checkContestedLegs(
  legs: OpenLegs,
  planning: Promise<MirrorPlan>,
): Promise<MirrorPlan> {
  const plan = await planning.catch((error: unknown) => {
    const [inUse] = legs.suspects.values();
    throw openErrorToControlError(inUse ?? error);
  });
  const { authoritative } = plan.assembly;
  for (const [path, error] of legs.suspects) {
    const knownSectors = plan.legs.find((leg) => leg.path === path)?.deviceSectors;
    const found = await peekMetadata(path, legs.loop, knownSectors);
    // Disk names can change, so the path may now name a disk that is not a leg of this mirror.
    const mayBeRunning =
      found.kind === 'superblock'
        ? found.superblock.mirrorUuid === authoritative.mirrorUuid &&
          hasMissedUpdate(authoritative, found.superblock)
        : found.kind !== 'none';
    if (mayBeRunning) throw openErrorToControlError(error);
  }
  return plan;
}
