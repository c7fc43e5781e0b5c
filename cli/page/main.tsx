/**
 * The entry point of dmiod's page in Cockpit, the web console for Linux servers. The page lists all
 * devices of the RAID 1 daemon, and one device can be open (expanded) to show details.
 *
 * A `SharedPoll` fetches the data once per second on behalf of all browser tabs. Each tab
 * subscribes to the device that it has open, so that the poll includes the details of that device.
 */
import { render } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import type { DeviceDetails, DeviceStatus } from '../../core/control/status.ts';
import { formatHealthLines, selectSummarizedDevices } from '../format/health.ts';
import { CockpitClient } from './cockpit.ts';
import { Device } from './device.tsx';
import { SharedPoll } from './shared-poll.ts';
import { followTheme } from './style.ts';
import { plainText } from '../format/text.ts';

interface Overview {
  /** The status of all devices, or null if the daemon has not answered. */
  readonly devices: readonly DeviceStatus[] | null;
  /** The region map, I/O history and events of each device that a tab has open. */
  readonly details: readonly DeviceDetails[];
  /** The reason why the last poll failed, or null if the poll succeeded. */
  readonly connectionError: string | null;
}

const daemon = new CockpitClient();
const poll = new SharedPoll('dmiod', fetchOverview);

/**
 * Fetches the status of all devices and the details of the devices named in `open`. A failure is
 * returned in `connectionError` instead of being thrown.
 */
async function fetchOverview(open: string[]): Promise<Overview> {
  try {
    return { ...(await daemon.call('overview', { open })), connectionError: null };
  } catch (error) {
    const connectionError = error instanceof Error ? error.message : String(error);
    return { devices: null, details: [], connectionError };
  }
}

/**
 * Returns the device name in the URL fragment (`#/NAME`), or null. The open device is kept in the
 * URL so that users can share a link to the device.
 */
function getDeviceFromUrl(): string | null {
  const name = decodeURIComponent(location.hash.replace(/^#\/?/, ''));
  return name === '' ? null : name;
}

/**
 * Merges a poll result into the displayed data. The previous device list is kept if the poll
 * failed. The previous details of this tab's open device are kept if the result has none for that
 * device.
 */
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

/**
 * Starts the polling, and renders any connection error, the health summary and a section for each
 * device. The URL selects the open device. If there is only one device, that device is always open.
 */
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
  const summarized = new Set(selectSummarizedDevices(devices ?? []));
  const openDetails = details.find(({ name }) => name === open) ?? null;
  return (
    <>
      <h1>Mirrors</h1>
      <div role="status">
        {connectionError !== null && <p class="error">{connectionError}</p>}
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

/**
 * Returns the cached status object of a device if the content is unchanged, and otherwise caches
 * and returns `device`. The memoized `Device` component compares props by identity, so a change to
 * one of 200 devices renders only that device again.
 */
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
