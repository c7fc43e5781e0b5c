// Summarizes the redundancy and the health of a device from its status report.
import { pluralize } from '../base/units.ts';
import type { DeviceStatus, Health, LegStatus } from './status.ts';
import { toLegDeviceName } from './leg-name.ts';

/**
 * Returns the legs that are in sync and not known to be unreachable. An in-sync leg is unreachable
 * if its `recovery` field is set, which means that the connection to its server is down.
 */
export function getHealthyLegs({ legs }: Pick<DeviceStatus, 'legs'>): readonly LegStatus[] {
  return legs.filter(({ state, recovery }) => state === 'in-sync' && recovery === null);
}

/**
 * Returns true if any one leg could fail without affecting clients. That requires a device that is
 * serving I/O, at least two healthy legs, and no known or suspected corruption.
 */
export function isRedundant(device: Pick<DeviceStatus, 'state' | 'legs' | 'scrub'>): boolean {
  const isServing = !['failed', 'starting', 'suspended'].includes(device.state);
  return isServing && !mayBeCorrupt(device) && getHealthyLegs(device).length >= 2;
}

/**
 * Returns true if a scrub (a comparison of the legs) left mismatches, or if an in-sync leg awaits a
 * scrub. A leg that fails could then hold the only correct copy of some block.
 */
function mayBeCorrupt({ legs, scrub }: Pick<DeviceStatus, 'legs' | 'scrub'>): boolean {
  return (scrub?.mismatchedBytes ?? 0) > 0 || listUnscrubbedLegs(legs).length > 0;
}

/** Returns the in-sync legs that may hold corruption which only a scrub can find. */
export function listUnscrubbedLegs(legs: readonly LegStatus[]): readonly LegStatus[] {
  return legs.filter(({ state, needsScrub }) => state === 'in-sync' && needsScrub === true);
}

/** Returns the health in one word. */
export function classifyHealth({ conditions, legs }: DeviceStatus): Health {
  return conditions[0]?.health ?? (legs.length === 0 ? 'ONLINE' : 'HEALTHY');
}

export function needsAttention({ conditions }: DeviceStatus): boolean {
  return conditions.length > 0;
}

/** Returns a phrase such as "data is DEGRADED: 1 of 2 legs in sync". */
export function formatHeadline(device: DeviceStatus): string {
  const { name, legs } = device;
  const health = classifyHealth(device);
  const head = `${name} ${health === 'ATTENTION' ? 'needs' : 'is'} ${health}`;
  if (device.conditions.some(({ code }) => code === 'split-brain'))
    return `${head}: it has a SPLIT BRAIN`;
  const inSync = getHealthyLegs(device).length;
  if (health === 'HEALTHY') return `${head}: all ${legs.length} legs are in sync`;
  if (health === 'ONLINE') return `${head}: it is not a mirror, so it has no redundancy`;
  const showsCount = (health === 'DEGRADED' || health === 'RESYNCING') && inSync < legs.length;
  return showsCount ? `${head}: ${inSync} of ${legs.length} legs in sync` : head;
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
  if (mirrors > 0) parts.push(`${pluralize(mirrors, 'mirror')} in sync`);
  if (others > 0) parts.push(`${pluralize(others, 'device')} without redundancy`);
  return parts.join(', ');
}

/** Omits the working exports of leg files, because the status of their volume includes them. */
export function withoutLegDevices<T extends DeviceStatus>(devices: readonly T[]): readonly T[] {
  const legNames = new Set(devices.map(({ name }) => toLegDeviceName(name)));
  return devices.filter(
    (one) => one.target !== 'linear' || !legNames.has(one.name) || needsAttention(one),
  );
}
