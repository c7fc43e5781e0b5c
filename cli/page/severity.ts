/*
 * Decides the color of each state on the Cockpit page. Red (`danger`) is reserved for a device that
 * has lost its redundancy or has failed, so that planned work does not look like an emergency.
 */
import { classifyHealth, getHealthyLegs } from '../../core/control/redundancy.ts';
import type { DeviceStatus, LegStatus } from '../../core/control/status.ts';

/** The names are those of PatternFly's status colors. */
export type Severity = 'success' | 'info' | 'warning' | 'danger';

/** Returns the highest severity of the conditions. A resync that builds the second copy is a warning. */
export function getDeviceSeverity(device: DeviceStatus): Severity {
  const severities = device.conditions.map(({ severity }) => severity);
  if (severities.includes('critical')) return 'danger';
  const isBuilding = device.state === 'resyncing' && getHealthyLegs(device).length < 2;
  if (severities.includes('warning') || isBuilding) return 'warning';
  return classifyHealth(device) === 'HEALTHY' ? 'success' : 'info';
}

/** Returns the severity of a leg. A leg that is out of service is red only if its device is. */
export function getLegSeverity(leg: LegStatus, deviceSeverity: Severity): Severity {
  if (leg.state === 'resyncing') return 'info';
  if (leg.state === 'in-sync' && leg.recovery === null)
    return deviceSeverity === 'success' || (leg.cause === null && !leg.slow)
      ? 'success'
      : 'warning';
  return deviceSeverity === 'danger' ? 'danger' : 'warning';
}
