/** What an open device shows besides: what can be done, the last hour, the map of its regions, its events. */
import type { DeviceDetails, DeviceStatus, EventStatus } from '../../core/control/status.ts';
import { Actions, getDeviceActions } from './actions.tsx';
import { Charts } from './chart.tsx';
import { RegionMap } from './map.tsx';

interface DetailsProps {
  readonly device: DeviceStatus;
  readonly details: DeviceDetails | null;
}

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
