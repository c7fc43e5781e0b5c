// Extends the leg files that peers manage for a volume (daemon/service/commands/leg-files.ts).
import { formatBytes, sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { ask, CHANGE_TIMEOUT } from './messages.ts';

/** Leg files are sparse, so a host counts as full only if it cannot hold this much of the added size. */
export const MIN_SPARE_BYTES = 2 ** 30;

export async function fetchSpareBytes(name: string, host: string): Promise<number> {
  return (await ask({ host, name }, { action: 'leg-space' })).spareBytes;
}

/**
 * Extends each leg to its `sectors`, after all hosts have reported `neededBytes` of spare space.
 * @throws ControlError with code `no-space` or `io`
 */
export async function extendPeerLegs(
  name: string,
  legs: readonly { readonly host: string; readonly sectors: number }[],
  neededBytes: number,
): Promise<void> {
  for (const { host } of legs) {
    const spareBytes = await fetchSpareBytes(name, host);
    if (spareBytes >= neededBytes) continue;
    const reason = `host ${host} has only ${formatBytes(spareBytes)} to spare, but needs ${formatBytes(neededBytes)}`;
    throw new ControlError('no-space', `cannot grow ${name}: ${reason}. Free some space there`);
  }
  for (const { host, sectors } of legs) {
    const request = { action: 'leg-grow', sizeBytes: sectorsToBytes(sectors) } as const;
    await ask({ host, name }, request, CHANGE_TIMEOUT);
  }
}
