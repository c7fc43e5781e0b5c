/** Whether a device can lose a leg. Shared by the daemon, which tells programs, and `dmio`, which tells people. */
import type { DeviceStatus, LegStatus } from './status.ts';

/** Legs that hold all data and, as far as is known, answer. */
export function getHealthyLegs({ legs }: Pick<DeviceStatus, 'legs'>): readonly LegStatus[] {
  return legs.filter(({ state, recovery }) => state === 'in-sync' && recovery === null);
}

/** True: any one leg may fail now, and clients notice nothing. */
export function isRedundant(device: Pick<DeviceStatus, 'state' | 'legs' | 'scrub'>): boolean {
  const isServing = device.state !== 'failed' && device.state !== 'suspended';
  // Where legs differ, the one that fails may be the only one that is right.
  const hasNoMismatches = device.scrub === null || device.scrub.mismatchedBytes === 0;
  return isServing && hasNoMismatches && getHealthyLegs(device).length >= 2;
}

/**
 * The health of a device in one word. `ONLINE` is a working device that is not a mirror. `INCONSISTENT` is a mirror
 * whose in-sync legs differ according to the last scrub.
 */
export type Health =
  'HEALTHY' | 'ONLINE' | 'RESYNCING' | 'DEGRADED' | 'INCONSISTENT' | 'SUSPENDED' | 'FAILED';

export function classifyHealth(device: DeviceStatus): Health {
  const { state, legs, scrub } = device;
  if (state === 'failed') return 'FAILED';
  if (state === 'suspended') return 'SUSPENDED';
  if (legs.length === 0) return 'ONLINE';
  const inSync = getHealthyLegs(device).length;
  if (inSync > 1 && scrub !== null && scrub.mismatchedBytes > 0) return 'INCONSISTENT';
  if (state === 'resyncing') return 'RESYNCING';
  return inSync > 1 && inSync === legs.length ? 'HEALTHY' : 'DEGRADED';
}

/** Returns true unless the device has all the redundancy that it was configured with, and no warning. */
export function needsAttention(device: DeviceStatus): boolean {
  const health = classifyHealth(device);
  return device.cause !== null || (health !== 'HEALTHY' && health !== 'ONLINE');
}

/** Summarizes devices of which none needs attention, for example "2 mirrors in sync, 1 device without redundancy". */
export function describeHealthyDevices(devices: readonly DeviceStatus[]): string {
  const mirrors = devices.filter(({ legs }) => legs.length > 0).length;
  const others = devices.length - mirrors;
  const parts = [];
  if (mirrors > 0) parts.push(`${mirrors} ${mirrors === 1 ? 'mirror' : 'mirrors'} in sync`);
  if (others > 0) parts.push(`${others} ${others === 1 ? 'device' : 'devices'} without redundancy`);
  return parts.join(', ');
}
