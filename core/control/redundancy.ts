/**
 * Classifies the health of a device from its status report. Most devices are RAID 1 mirrors, whose
 * legs each hold one copy of the data. A device without legs is not a mirror. The daemon (for the
 * `safe` fields of its reports) and `dmio` (for its messages) share these rules, so that the two
 * always agree.
 */
import type { DeviceStatus, LegStatus } from './status.ts';

/**
 * Returns the legs that are in sync and not known to be unreachable. An in-sync leg is unreachable
 * if its `recovery` field is set, which means that the connection to its server is down.
 */
export function getHealthyLegs({ legs }: Pick<DeviceStatus, 'legs'>): readonly LegStatus[] {
  return legs.filter(({ state, recovery }) => state === 'in-sync' && recovery === null);
}

/**
 * Returns true if any one leg could fail without affecting clients. That requires a device that is
 * neither failed nor suspended, at least two healthy legs, and no unrepaired mismatches from a
 * scrub (a comparison of the legs).
 */
export function isRedundant(device: Pick<DeviceStatus, 'state' | 'legs' | 'scrub'>): boolean {
  const isServing = device.state !== 'failed' && device.state !== 'suspended';
  // Do not count the mirror as redundant if a scrub found that the legs differ, because a leg that
  // fails could then hold the only correct copy.
  const hasNoMismatches = device.scrub === null || device.scrub.mismatchedBytes === 0;
  return isServing && hasNoMismatches && getHealthyLegs(device).length >= 2;
}

/**
 * The health of a device in one word. `ONLINE` is a working device that is not a mirror. `INCONSISTENT` is a mirror
 * whose in-sync legs differ according to the last scrub.
 */
export type Health =
  'HEALTHY' | 'ONLINE' | 'RESYNCING' | 'DEGRADED' | 'INCONSISTENT' | 'SUSPENDED' | 'FAILED';

/**
 * Returns the first of these that applies: `FAILED`, `SUSPENDED`, `ONLINE` (no legs),
 * `INCONSISTENT` (two or more healthy legs, and unrepaired scrub mismatches), `RESYNCING`,
 * `HEALTHY` (two or more legs, all in sync and reachable), and otherwise `DEGRADED`.
 */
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

/**
 * Returns true if the device reports a problem in `cause`, or if its health is anything other than
 * `HEALTHY` or `ONLINE`.
 */
export function needsAttention(device: DeviceStatus): boolean {
  const health = classifyHealth(device);
  return device.cause !== null || (health !== 'HEALTHY' && health !== 'ONLINE');
}

/**
 * Summarizes devices that need no attention, for example "2 mirrors in sync, 1 device without
 * redundancy". The caller must have checked their health, because every mirror is counted as in
 * sync. Returns an empty string if there are no devices.
 */
export function describeHealthyDevices(devices: readonly DeviceStatus[]): string {
  const mirrors = devices.filter(({ legs }) => legs.length > 0).length;
  const others = devices.length - mirrors;
  const parts = [];
  if (mirrors > 0) parts.push(`${mirrors} ${mirrors === 1 ? 'mirror' : 'mirrors'} in sync`);
  if (others > 0) parts.push(`${others} ${others === 1 ? 'device' : 'devices'} without redundancy`);
  return parts.join(', ');
}
