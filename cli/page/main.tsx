/** The page in Cockpit: all devices at a glance, and each with everything about it. */
import { render } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import type { DeviceDetails, DeviceStatus } from '../../core/control/status.ts';
import { formatHealthLines, summarizedDevices } from '../format/health.ts';
import { CockpitClient } from './cockpit.ts';
import { Device } from './device.tsx';
import { SharedPoll } from './shared-poll.ts';
import { followTheme } from './style.ts';
import { plainText } from '../format/text.ts';

interface Overview {
  readonly devices: readonly DeviceStatus[] | null;
  readonly details: readonly DeviceDetails[];
  /** Why the daemon has not answered. */
  readonly connectionError: string | null;
}

const daemon = new CockpitClient();
const poll = new SharedPoll('dmiod', fetchOverview);

async function fetchOverview(open: string[]): Promise<Overview> {
  try {
    return { ...(await daemon.call('overview', { open })), connectionError: null };
  } catch (error) {
    const connectionError = error instanceof Error ? error.message : String(error);
    return { devices: null, details: [], connectionError };
  }
}

/** The address has the name of the device that is open: it can be sent to a colleague. */
function getDeviceFromUrl(): string | null {
  const name = decodeURIComponent(location.hash.replace(/^#\/?/, ''));
  return name === '' ? null : name;
}

/** What was seen last stays while there are no news of it. */
function mergeOverview(
  before: Overview,
  { devices, details, connectionError }: Overview,
): Overview {
  const notUpdated = before.details.filter(
    ({ name }) => !details.some((updated) => updated.name === name),
  );
  return {
    devices: devices?.map(reuseIfUnchanged) ?? before.devices,
    details: [...details, ...notUpdated.filter(({ name }) => name === poll.subscription)],
    connectionError,
  };
}

function Page() {
  const [overview, setOverview] = useState<Overview>({
    devices: null,
    details: [],
    connectionError: null,
  });
  const [urlDevice, setUrlDevice] = useState(getDeviceFromUrl);
  const { devices, details, connectionError } = overview;
  const open = devices?.length === 1 ? (devices[0]?.name ?? null) : urlDevice;
  useEffect(() => poll.subscribe(open), [open]);
  useEffect(() => {
    poll.start((fresh) => setOverview((before) => mergeOverview(before, fresh)));
    addEventListener('hashchange', () => setUrlDevice(getDeviceFromUrl()));
  }, []);
  const healthLines = devices === null ? [] : formatHealthLines(devices).map(plainText);
  const summarized = new Set(summarizedDevices(devices ?? []));
  const openDetails = details.find(({ name }) => name === open) ?? null;
  return (
    <>
      <h1>Mirrors</h1>
      <div role="status">
        {connectionError !== null && <p class="trouble">{connectionError}</p>}
        {healthLines.map((sentence) => (
          <p key={sentence}>{sentence}</p>
        ))}
        {devices?.length === 0 && (
          <p>There are no devices. To learn how to create one, run: dmio create --help</p>
        )}
        {devices === null && connectionError === null && <p>Connecting to dmiod...</p>}
      </div>
      {devices?.map((device) => (
        <Device
          key={device.name}
          device={device}
          isOpen={device.name === open}
          details={device.name === open ? openDetails : null}
          isHealthShownAbove={summarized.has(device)}
        />
      ))}
    </>
  );
}

const deviceCache = new Map<string, { readonly text: string; readonly device: DeviceStatus }>();

/** A device of which nothing has changed stays the same object: of 200 only one is drawn again. */
function reuseIfUnchanged(device: DeviceStatus): DeviceStatus {
  const text = JSON.stringify(device);
  const before = deviceCache.get(device.name);
  if (before?.text === text) return before.device;
  deviceCache.set(device.name, { text, device });
  return device;
}

followTheme();
const page = document.getElementById('page');
if (page !== null) render(<Page />, page);
