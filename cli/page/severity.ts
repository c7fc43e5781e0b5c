/*
 * Decides the color of each state on the Cockpit page. Red (`danger`) is reserved for a device that
 * has lost its redundancy or has failed, so that planned work does not look like an emergency.
 */
import { classifyHealth, getHealthyLegs } from '../../core/control/redundancy.ts';
import type { DeviceStatus, LegStatus } from '../../core/control/status.ts';

/** The names are those of PatternFly's status colors. */
export type Severity = 'success' | 'info' | 'warning' | 'danger';

/**
 * Returns the severity of a device's state. For a mirror:
 *
 * | In-sync legs | Other legs           | Severity  |
 * |--------------|----------------------|-----------|
 * | 2 or more    | none                 | `success` |
 * | 2 or more    | resyncing            | `info`    |
 * | 2 or more    | out of service       | `warning` |
 * | 1            | resyncing            | `warning` |
 * | 1            | none, out of service | `danger`  |
 *
 * The fourth row includes the initial resync of a new mirror. Corruption counts as lost redundancy,
 * because one leg may then hold the only correct copy of a block.
 */
export function getDeviceSeverity(device: DeviceStatus): Severity {
  const health = classifyHealth(device);
  if (health === 'FAILED' || health === 'INCONSISTENT') return 'danger';
  if (health === 'STARTING') return 'info';
  const { legs, cause } = device;
  const inSync = getHealthyLegs(device).length;
  const resyncing = legs.filter(({ state }) => state === 'resyncing').length;
  const isLegDown = inSync + resyncing < legs.length;
  if (legs.length > 0 && inSync < 2) return isLegDown || resyncing === 0 ? 'danger' : 'warning';
  if (isLegDown || cause !== null || health === 'SUSPENDED') return 'warning';
  return health === 'HEALTHY' ? 'success' : 'info';
}

/** Returns the severity of a leg. A leg that is out of service is red only if its device is. */
export function getLegSeverity(leg: LegStatus, deviceSeverity: Severity): Severity {
  if (leg.state === 'resyncing') return 'info';
  if (leg.state === 'in-sync' && leg.recovery === null)
    return leg.cause === null && !leg.slow ? 'success' : 'warning';
  return deviceSeverity === 'danger' ? 'danger' : 'warning';
}
