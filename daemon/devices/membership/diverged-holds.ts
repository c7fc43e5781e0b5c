// Keeps a forced `leg add` or `leg re-add` from overwriting a snapshot that was held during a split brain.
import { checkLegHasNoHolds } from '../../legs/inspect/holds.ts';
import type { LegContext } from './context.ts';

/** @throws ControlError with code `would-lose-data` if the open leg has a held snapshot that the mirror lacks */
export async function checkNoOwnHolds(
  { name, runner, currentLegs }: LegContext,
  path: string,
): Promise<void> {
  const checkpoints = (await runner.call('snapshot-status', null))?.checkpoints ?? [];
  const device = currentLegs.getBlockDeviceOrAbsent(path);
  await checkLegHasNoHolds(`overwrite leg ${path} of ${name}`, path, device, undefined, [
    { name, checkpoints },
  ]);
}
