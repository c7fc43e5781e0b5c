/** Whether a device can lose a leg. Shared by the daemon, which tells programs, and `dmio`, which tells people. */
import type { DeviceStatus, LegStatus } from './status.ts';

/** Legs that hold all data and, as far as is known, answer. */
export function wholeLegs({ legs }: Pick<DeviceStatus, 'legs'>): readonly LegStatus[] {
  return legs.filter(({ state, recovery }) => state === 'in-sync' && recovery === null);
}

/** True: any one leg may fail now, and clients notice nothing. */
export function isSafe(device: Pick<DeviceStatus, 'state' | 'legs' | 'scrub'>): boolean {
  const isServing = device.state !== 'failed' && device.state !== 'suspended';
  // Where legs differ, the one that fails may be the only one that is right.
  const isEqual = device.scrub === null || device.scrub.mismatchedBytes === 0;
  return isServing && isEqual && wholeLegs(device).length >= 2;
}
