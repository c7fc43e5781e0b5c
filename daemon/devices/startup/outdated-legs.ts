/** Keeps a mirror from starting on outdated legs (core/handover/outdating.ts). */
import { ControlError } from '../../../core/control/error.ts';
import { isOutdated } from '../../../core/handover/outdating.ts';
import { isActiveState } from '../../../core/mirror/legs/leg-state.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { ask } from '../peers/messages.ts';
import type { ProposedPlan } from '../../engine/running-device/mirror-plan.ts';

/**
 * Checks that some in-sync leg is not outdated. If no active leg is missing, the superblocks suffice.
 * The result is final only once the legs are claimed, because their owner can mark them until then.
 * @throws ControlError with code `would-lose-data`; with code `io` if a mark cannot be read
 */
export async function checkNotOutdated({ legs }: ProposedPlan): Promise<void> {
  if (!legs.some(({ entry, state }) => isActiveState(entry.state) && !isActiveState(state))) return;
  const outdated: string[] = [];
  let override = '';
  for (const { path, state, onDisk } of legs) {
    if (state !== 'in-sync') continue;
    const target = parsePeerUri(path);
    if (target === null || onDisk === null) return;
    if (!isOutdated((await ask(target, { action: 'mark' })).mark, onDisk.superblock)) return;
    outdated.push(path);
    override = `run on ${target.host}: dmio owner ${target.name} --clear --accept-data-loss`;
  }
  throw new ControlError(
    'would-lose-data',
    `leg ${outdated.join(' and leg ')} is outdated, because the mirror has continued without it. Bring back ` +
      `the other legs. If they are permanently lost, and you accept the loss of the newer writes, first ${override}`,
    { code: 'only-stale-legs', legs: outdated },
  );
}
