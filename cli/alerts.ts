/** What somebody is to be told at once: of events, and of what `status` says between them. */
import { setTimeout as sleep } from 'node:timers/promises';
import { ControlError } from '../core/control/error.ts';
import { isSafe } from '../core/control/safety.ts';
import type { DeviceStatus, EventStatus } from '../core/control/status.ts';
import type { Context } from './context.ts';
import { safetyOf } from './safety.ts';

export interface Alert {
  /** An event's, or `degraded`, `failed`, `safe`: of the device as a whole. */
  readonly kind: string;
  readonly device: string;
  readonly leg: string | null;
  readonly message: string;
}

const TOLD = new Set([
  'leg-failed',
  'leg-in-sync',
  'leg-slow',
  'leg-fast-again',
  'leg-rot',
  'device-failed',
  'device-held',
  'device-released',
  'scrub-mismatch',
  'log-failed',
]);
/** No event says that the state directory is full: so often `status` is asked in any case. */
const WAIT_MS = 60_000;
const RETRY_MS = 1000;
/** So long a restart may take. */
const PATIENCE_MS = 60_000;
const GONE = 'dmiod does not run, and clients wait or fail. Why: systemctl status dmiod';

type Daemon = Pick<Context, 'call'>;

/**
 * What has come together is told together. Begins with what is wrong now. A daemon that restarts is waited for, and
 * has kept the events of the meantime.
 */
export async function* alertsOf(
  daemon: Daemon,
  patienceMs = PATIENCE_MS,
): AsyncGenerator<readonly Alert[], never> {
  const known = new Map<string, string>();
  let { lastSeq: after } = yield* patiently(() => daemon.call('events', {}), patienceMs);
  let news: readonly EventStatus[] = [];
  for (;;) {
    const { devices } = yield* patiently(() => daemon.call('status', {}), patienceMs);
    const alerts = news
      .filter(({ kind }) => TOLD.has(kind))
      .map((event) => alertOf(event, devices));
    for (const device of devices) {
      const before = known.get(device.name) ?? 'safe';
      const now = troubleOf(device) ?? before;
      known.set(device.name, now);
      const [kind = ''] = now.split(':');
      if (now !== before) {
        alerts.push({ kind, device: device.name, leg: null, message: said(device) });
      }
    }
    if (alerts.length > 0) yield alerts;
    const seen = after;
    const next = () => daemon.call('events', { after: seen, waitMs: WAIT_MS });
    const report = yield* patiently(next, patienceMs);
    after = report.lastSeq;
    news = report.events;
  }
}

/** Who hears that a leg has failed wants to know what to do. */
function alertOf(event: EventStatus, devices: readonly DeviceStatus[]): Alert {
  const { kind, device, leg, message } = event;
  const status = devices.find(({ name }) => name === device);
  const isTrouble = kind === 'leg-failed' || kind === 'device-held';
  const way = isTrouble && status !== undefined ? `. ${safetyOf(status)}` : '';
  return { kind, device, leg, message: `${device}: ${message}${way}` };
}

/** Undefined: as before, for it is being mended. */
function troubleOf(device: DeviceStatus): string | undefined {
  const { state, reason, legs } = device;
  if (state === 'resyncing') return undefined;
  if (state === 'failed') return `failed: ${reason ?? ''}`;
  const isWell = state === 'in-sync' && (legs.length === 0 || isSafe(device));
  return isWell && reason === null ? 'safe' : `degraded: ${reason ?? ''}`;
}

function said(device: DeviceStatus): string {
  const { state, reason } = device;
  return reason === null || state === 'failed' ? safetyOf(device) : `${safetyOf(device)} ${reason}`;
}

/** What another alert says, too, is not said twice. */
export function mailOf(alerts: readonly Alert[], address: string, from: string): string {
  const said = alerts.map(({ message }) => message);
  const lines = said.filter((line, i) => !said.slice(0, i).some((before) => before.includes(line)));
  const [subject = ''] = (lines[0] ?? '').split('. ');
  return `To: ${address}\nSubject: ${from}${subject}\n\n${from}${lines.join('\n')}\n`;
}

/** Of a daemon that stays away somebody is told, too: nothing is served. */
async function* patiently<T>(
  ask: () => Promise<T>,
  patienceMs: number,
): AsyncGenerator<readonly Alert[], T> {
  const of = { device: '', leg: null };
  const since = performance.now();
  let isTold = false;
  for (;;) {
    try {
      const answer = await ask();
      if (isTold) yield [{ ...of, kind: 'daemon-back', message: 'dmiod is back.' }];
      return answer;
    } catch (error) {
      if (!(error instanceof ControlError) || error.code !== 'unreachable') throw error;
      if (!isTold && performance.now() - since >= patienceMs) {
        isTold = true;
        yield [{ ...of, kind: 'daemon-gone', message: GONE }];
      }
      await sleep(RETRY_MS);
    }
  }
}
