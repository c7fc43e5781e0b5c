/**
 * The details that dmiod's Cockpit web page shows for the expanded device: action buttons, a map of
 * the mirror's dirty and out-of-sync regions, I/O charts for the last hour, and recent events.
 */
import type { DeviceDetails, DeviceStatus, EventStatus } from '../../core/control/status.ts';
import { Actions, getDeviceActions } from './actions.tsx';
import { Charts } from './chart.tsx';
import { RegionMap } from './map.tsx';

interface DetailsProps {
  readonly device: DeviceStatus;
  /** The device's details to display, or null until the daemon has sent them. */
  readonly details: DeviceDetails | null;
}

/**
 * Renders the device's action buttons, followed by the region map, the charts and the events
 * (newest first). Each of the last three appears only if the daemon has sent its data.
 */
export function Details({ device, details }: DetailsProps) {
  const { map = null, history = null, events = [] } = details ?? {};
  return (
    <div class="details">
      <Actions actions={getDeviceActions(device)} subject={device.name} />
      {map !== null && <RegionMap map={map} />}
      {history !== null && <Charts history={history} />}
      {events.length > 0 && <Events events={events.toReversed()} />}
    </div>
  );
}

function Events({ events }: { readonly events: readonly EventStatus[] }) {
  return (
    <>
      <h3>Events</h3>
      <ol class="events" tabIndex={0} aria-label="Events">
        {events.map(({ seq, time, message }) => (
          <li key={seq}>
            <time dateTime={time}>{new Date(time).toLocaleString()}</time> {message}
          </li>
        ))}
      </ol>
    </>
  );
}
