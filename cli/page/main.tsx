/** The page in Cockpit: all devices at a glance, and each with everything about it. */
import { render } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import type { DeviceDetails, DeviceStatus } from '../../core/control/status.ts';
import { safetyLines, summarizedDevices } from '../format/health.ts';
import { Daemon } from './cockpit.ts';
import { Device } from './device.tsx';
import { SharedPoll } from './shared-poll.ts';
import { followStyle } from './style.ts';
import { plainText } from '../format/text.ts';

interface News {
  readonly devices: readonly DeviceStatus[] | null;
  readonly details: readonly DeviceDetails[];
  /** Why the daemon has not answered. */
  readonly away: string | null;
}

const daemon = new Daemon();
const poll = new SharedPoll('dmiod', look);

async function look(open: string[]): Promise<News> {
  try {
    return { ...(await daemon.call('overview', { open })), away: null };
  } catch (error) {
    const away = error instanceof Error ? error.message : String(error);
    return { devices: null, details: [], away };
  }
}

/** The address has the name of the device that is open: it can be sent to a colleague. */
function nameInAddress(): string | null {
  const name = decodeURIComponent(location.hash.replace(/^#\/?/, ''));
  return name === '' ? null : name;
}

/** What was seen last stays while there are no news of it. */
function withNews(before: News, { devices, details, away }: News): News {
  const untold = before.details.filter(({ name }) => !details.some((told) => told.name === name));
  return {
    devices: devices?.map(asBefore) ?? before.devices,
    details: [...details, ...untold.filter(({ name }) => name === poll.wish)],
    away,
  };
}

function Page() {
  const [news, setNews] = useState<News>({ devices: null, details: [], away: null });
  const [named, setNamed] = useState(nameInAddress);
  const { devices, details, away } = news;
  const open = devices?.length === 1 ? (devices[0]?.name ?? null) : named;
  useEffect(() => poll.wishFor(open), [open]);
  useEffect(() => {
    poll.start((fresh) => setNews((before) => withNews(before, fresh)));
    addEventListener('hashchange', () => setNamed(nameInAddress()));
  }, []);
  const sentences = devices === null ? [] : safetyLines(devices).map(plainText);
  const summarized = new Set(summarizedDevices(devices ?? []));
  const ofOpen = details.find(({ name }) => name === open) ?? null;
  return (
    <>
      <h1>Mirrors</h1>
      <div role="status">
        {away !== null && <p class="trouble">{away}</p>}
        {sentences.map((sentence) => (
          <p key={sentence}>{sentence}</p>
        ))}
        {devices?.length === 0 && (
          <p>There are no devices. To learn how to create one, run: dmio create --help</p>
        )}
        {devices === null && away === null && <p>Connecting to dmiod...</p>}
      </div>
      {devices?.map((device) => (
        <Device
          key={device.name}
          device={device}
          isOpen={device.name === open}
          details={device.name === open ? ofOpen : null}
          isSaid={summarized.has(device)}
        />
      ))}
    </>
  );
}

const seen = new Map<string, { readonly text: string; readonly device: DeviceStatus }>();

/** A device of which nothing has changed stays the same object: of 200 only one is drawn again. */
function asBefore(device: DeviceStatus): DeviceStatus {
  const text = JSON.stringify(device);
  const before = seen.get(device.name);
  if (before?.text === text) return before.device;
  seen.set(device.name, { text, device });
  return device;
}

followStyle();
const page = document.getElementById('page');
if (page !== null) render(<Page />, page);
