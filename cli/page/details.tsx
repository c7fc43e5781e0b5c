/** What an open device shows besides: what can be done, the last hour, the map of its regions, its events. */
import { useEffect, useRef, useState } from 'preact/hooks';
import type { DeviceStatus, EventStatus, HistoryReport } from '../../core/control/status.ts';
import { Actions, actionsOfDevice } from './actions.tsx';
import { Charts } from './chart.tsx';
import type { Daemon } from './cockpit.ts';
import { RegionMap } from './map.tsx';
import { share } from './shared.ts';

const CELLS = 512;
const EVENTS = 20;
const KEPT_MS = 15_000;

/** What is asked for one device only. */
interface Seen {
  readonly map: string | null;
  /** Null: the device cannot be asked. */
  readonly history: HistoryReport | null;
  readonly events: readonly EventStatus[];
}

/** The last answer, until `key` is another or the answer is as old as a step of the history. */
function kept<T>(ask: () => Promise<T>): (key: unknown) => Promise<T> {
  let last: { readonly key: string; readonly atMs: number; readonly answer: T } | null = null;
  return async (of) => {
    const [key, atMs] = [JSON.stringify(of), performance.now()];
    if (last?.key !== key || atMs - last.atMs > KEPT_MS) last = { key, atMs, answer: await ask() };
    return last.answer;
  };
}

/** Asks only for what has changed, by the status that the page has anyway. Null: why stands at the top of the page. */
function looker(daemon: Daemon, name: string): (device: DeviceStatus) => Promise<Seen | null> {
  const mapFor = kept(() => daemon.call('status', { name, cells: CELLS }));
  const historyFor = kept(() => daemon.call('history', { name }).catch(() => null));
  const eventsFor = kept(() => daemon.call('events', { name }));
  return async ({ regions, state, legs, eventNr }) => {
    try {
      const [status, history, { events }] = await Promise.all([
        mapFor([regions, eventNr]),
        historyFor(legs.map(({ leg }) => leg)),
        eventsFor([state, eventNr]),
      ]);
      const map = status.devices[0]?.regionMap ?? null;
      return { map, history, events: events.slice(-EVENTS).reverse() };
    } catch {
      return null;
    }
  };
}

export function Details({ device, daemon }: { device: DeviceStatus; daemon: Daemon }) {
  const { name } = device;
  const [seen, setSeen] = useState<Seen | null>(null);
  const latest = useRef(device);
  latest.current = device;
  useEffect(() => {
    const lookAt = looker(daemon, name);
    return share(
      `dmiod ${name}`,
      () => lookAt(latest.current),
      (news: Seen | null) => setSeen((before) => news ?? before),
    );
  }, [daemon, name]);
  return (
    <div class="details">
      <Actions actions={actionsOfDevice(device)} what={name} />
      {seen !== null && seen.map !== null && <RegionMap map={seen.map} />}
      {seen !== null && seen.history !== null && <Charts history={seen.history} />}
      {seen !== null && seen.events.length > 0 && <Events events={seen.events} />}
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
