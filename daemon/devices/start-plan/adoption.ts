// Keeps `dmio assemble --adopt` from destroying a held snapshot.
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { heldError } from '../../../core/control/snapshots.ts';
import type { MirrorPlan } from '../../engine/running-device/mirror-plan.ts';
import { listHeldSnapshots } from '../../legs/inspect/holds.ts';
import { decideStartingLegs, type StartingMirror } from '../../legs/inspect/starting-legs.ts';

/**
 * Refuses to adopt a changed leg while the mirror can also start from an unchanged one with held snapshots.
 * If it cannot, no leg has intact snapshots, and nobody could release a hold. The adoption then proceeds, and
 * keeps the snapshots as suspect (top-device.ts).
 * @throws ControlError with code `would-lose-data`
 */
export async function checkAdoption(mirror: StartingMirror, plan: MirrorPlan): Promise<void> {
  const { adoptedLeg, legs, planned, authoritative } = mirror;
  if (!plan.approval.keepsChangedContent || plan.approval.isReadOnly) return;
  for (const { path, state, onDisk } of planned) {
    const device = legs.getBlockDevice(path);
    if (state !== 'in-sync' || device === undefined || onDisk === null) continue;
    const held = (await listHeldSnapshots(device, onDisk.superblock)).map(({ name }) => name);
    if (held.length === 0) continue;
    const verdicts = await decideStartingLegs({ ...mirror, adoptedLeg: undefined }).catch(
      fallBackOn(['would-lose-data'], null),
    );
    if (verdicts === null) return;
    const assemble = `dmio assemble ${legs.openPaths.map(shellQuote).join(' ')}`;
    throw heldError(`adopt ${adoptedLeg}`, authoritative.mirrorName, held, [assemble]);
  }
}
