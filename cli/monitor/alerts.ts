/** What somebody is to be told at once: of events, and of what `status` says between them. */
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { ControlError } from '../../core/control/error.ts';
import { classifyHealth, isSafe } from '../../core/control/redundancy.ts';
import type { DeviceReason, DeviceStatus, EventStatus } from '../../core/control/status.ts';
import type { Context } from '../context.ts';
import { safetyOf } from '../format/health.ts';

export interface Alert {
  /** An event's, or `degraded`, `failed`, `safe`: of the device as a whole. */
  readonly kind: string;
  readonly device: string;
  readonly leg: string | null;
  readonly message: string;
  /** A shorter form of `message`, for the subject of a mail. */
  readonly subject?: string;
}

const TOLD = new Set([
  'leg-failed',
  'leg-in-sync',
  'leg-slow',
  'leg-latency-recovered',
  'leg-corruption',
  'device-failed',
  'device-io-suspended',
  'device-io-resumed',
  'scrub-mismatch',
  'log-failed',
]);
/** No event says that the state directory is full: so often `status` is asked in any case. */
const WAIT_MS = 60_000;
const RETRY_MS = 1000;
/** So long a restart may take. */
const PATIENCE_MS = 60_000;
const GONE =
  'dmiod is not running, so client I/O hangs or fails. For details, run: systemctl status dmiod';

/** Alerts of these kinds end with the health of their device, which says what to do. */
const WITH_HEALTH = new Set(['leg-failed', 'device-io-suspended']);

/** The condition of a whole device. Every change raises an alert. */
interface Condition {
  readonly kind: 'safe' | 'degraded' | 'failed';
  readonly cause: DeviceReason | null;
}

const NO_TROUBLE: Condition = { kind: 'safe', cause: null };

type Daemon = Pick<Context, 'call'>;

/**
 * What has come together is told together. Begins with what is wrong now. A daemon that restarts is waited for, and
 * has kept the events of the meantime.
 */
export async function* alertsOf(
  daemon: Daemon,
  patienceMs = PATIENCE_MS,
): AsyncGenerator<readonly Alert[], never> {
  const known = new Map<string, Condition>();
  let { lastSeq: after } = yield* patiently(() => daemon.call('events', {}), patienceMs);
  let news: readonly EventStatus[] = [];
  for (;;) {
    const { devices } = yield* patiently(() => daemon.call('status', {}), patienceMs);
    const alerts = news
      .filter(({ kind }) => TOLD.has(kind))
      .map((event) => alertOf(event, devices));
    for (const device of devices) {
      const before = known.get(device.name) ?? NO_TROUBLE;
      const now = conditionOf(device) ?? before;
      known.set(device.name, now);
      if (!isDeepStrictEqual(now, before)) {
        const subject = `${device.name} is ${classifyHealth(device)}`;
        alerts.push({
          kind: now.kind,
          device: device.name,
          leg: null,
          message: safetyOf(device),
          subject,
        });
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
  const subject = `${device}: ${message}`;
  const health = WITH_HEALTH.has(kind) && status !== undefined ? `. ${safetyOf(status)}` : '';
  return { kind, device, leg, message: subject + health, subject };
}

/** Returns undefined during a resync, because the previous condition lasts until the resync finishes. */
function conditionOf(device: DeviceStatus): Condition | undefined {
  const { state, cause, legs } = device;
  if (state === 'resyncing') return undefined;
  if (state === 'failed') return { kind: 'failed', cause };
  const isWell = state === 'in-sync' && (legs.length === 0 || isSafe(device));
  return isWell && cause === null ? NO_TROUBLE : { kind: 'degraded', cause };
}

/** Returns one mail for all alerts. The health of a device is left out if another alert already includes it. */
export function mailOf(alerts: readonly Alert[], address: string, from: string): string {
  const covered = new Set(
    alerts.filter(({ kind }) => WITH_HEALTH.has(kind)).map(({ device }) => device),
  );
  const isRepeated = ({ kind, device }: Alert): boolean =>
    ['safe', 'degraded', 'failed'].includes(kind) && covered.has(device);
  const lines = [
    ...new Set(alerts.filter((alert) => !isRepeated(alert)).map(({ message }) => message)),
  ];
  const subject = alerts[0]?.subject ?? alerts[0]?.message ?? '';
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
      if (isTold) yield [{ ...of, kind: 'daemon-back', message: 'dmiod is running again.' }];
      return answer;
    } catch (error) {
      if (!(error instanceof ControlError) || error.code !== 'unreachable') throw error;
      if (!isTold && performance.now() - since >= patienceMs) {
        isTold = true;
        yield [{ ...of, kind: 'daemon-gone', message: GONE, subject: 'dmiod is not running' }];
      }
      await sleep(RETRY_MS);
    }
  }
}
