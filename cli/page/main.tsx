/** The page in Cockpit: all devices at a glance, and each with everything about it. */
import { render } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import type { StatusReport } from '../../core/control/status.ts';
import { safetyLines, safetyOf } from '../safety.ts';
import { Daemon } from './cockpit.ts';
import { Device } from './device.tsx';
import { share } from './shared.ts';
import { followStyle } from './style.ts';

type Devices = StatusReport['devices'];

/** The last devices seen stay, with why there are no news of them. */
interface News {
  readonly devices: Devices | null;
  readonly away: string | null;
}

const daemon = new Daemon();

async function look(): Promise<News> {
  try {
    const { devices } = await daemon.call('status', {});
    return { devices, away: null };
  } catch (error) {
    return { devices: null, away: error instanceof Error ? error.message : String(error) };
  }
}

/** The address has the name of the device that is open: it can be sent to a colleague. */
function openName(): string {
  return decodeURIComponent(location.hash.replace(/^#\/?/, ''));
}

function Page() {
  const [{ devices, away }, setNews] = useState<News>({ devices: null, away: null });
  const [open, setOpen] = useState(openName);
  useEffect(() => {
    return share('dmiod', look, (news: News) => {
      const kept = news.devices?.map(asBefore) ?? null;
      setNews((before) => ({ devices: kept ?? before.devices, away: news.away }));
    });
  }, []);
  useEffect(() => {
    const turned = (): void => setOpen(openName());
    addEventListener('hashchange', turned);
    return () => removeEventListener('hashchange', turned);
  }, []);
  const sentences = devices === null ? [] : safetyLines(devices);
  return (
    <>
      <h1>Mirrors</h1>
      <div role="status">
        {away !== null && <p class="trouble">{away}</p>}
        {sentences.map((sentence) => (
          <p key={sentence}>{sentence}</p>
        ))}
        {devices?.length === 0 && <p>There are no devices. Make one: dmio create --help</p>}
        {devices === null && away === null && <p>Asking the daemon...</p>}
      </div>
      {devices?.map((device) => (
        <Device
          key={device.name}
          device={device}
          daemon={daemon}
          isOpen={device.name === open || devices.length === 1}
          isSaid={sentences.includes(safetyOf(device))}
        />
      ))}
    </>
  );
}

const seen = new Map<string, { readonly text: string; readonly device: Devices[number] }>();

/** A device of which nothing has changed stays the same object: of 200 only one is drawn again. */
function asBefore(device: Devices[number]): Devices[number] {
  const text = JSON.stringify(device);
  const before = seen.get(device.name);
  if (before?.text === text) return before.device;
  seen.set(device.name, { text, device });
  return device;
}

followStyle();
const page = document.getElementById('page');
if (page !== null) render(<Page />, page);
