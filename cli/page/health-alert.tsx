/* The alert about a device that needs attention on the Cockpit page. */
import type { DeviceStatus } from '../../core/control/status.ts';
import { describeHealth } from '../format/health.ts';
import { getRemedyActions } from './actions.ts';
import { Actions } from './dialog.tsx';
import { Alert } from './patternfly.ts';
import { getDeviceSeverity } from './severity.ts';

/** Renders the first line of `dmio status`, with buttons in place of the commands that it suggests. */
export function HealthAlert({ device }: { readonly device: DeviceStatus }) {
  const advice = describeHealth(device);
  const actions = advice.flatMap((part) =>
    typeof part === 'string' ? [] : getRemedyActions(device, part.remedy),
  );
  return (
    <Alert
      isInline
      variant={getDeviceSeverity(device)}
      component="p"
      title={advice.filter((part) => typeof part === 'string').join(' ')}
    >
      {actions.length > 0 && <Actions actions={actions} subject={device.name} size="sm" />}
    </Alert>
  );
}
