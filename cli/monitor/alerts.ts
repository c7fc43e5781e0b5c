/** What somebody is to be told at once: of events, and of what `status` says between them. */
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { ControlError } from '../../core/control/error.ts';
import { classifyHealth, isRedundant } from '../../core/control/redundancy.ts';
import type { DeviceReason, DeviceStatus, EventStatus } from '../../core/control/status.ts';
import type { CommandContext } from '../context.ts';
import { formatHealth } from '../format/health.ts';

export interface Alert {
  /** An event's, or `degraded`, `failed`, `safe`: of the device as a whole. */
  readonly kind: string;
  readonly device: string;
  readonly leg: string | null;
  readonly message: string;
  /** A shorter form of `message`, for the subject of a mail. */
  readonly subject?: string;
}

const ALERT_EVENT_KINDS = new Set([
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
const DAEMON_DOWN_TIMEOUT_MS = 60_000;
const DAEMON_DOWN_MESSAGE =
  'dmiod is not running, so client I/O hangs or fails. For details, run: systemctl status dmiod';

/** Alerts of these kinds end with the health of their device, which says what to do. */
const WITH_HEALTH = new Set(['leg-failed', 'device-io-suspended']);

/** The condition of a whole device. Every change raises an alert. */
interface Condition {
  readonly kind: 'safe' | 'degraded' | 'failed';
  readonly cause: DeviceReason | null;
}

const NO_TROUBLE: Condition = { kind: 'safe', cause: null };

type DaemonClient = Pick<CommandContext, 'call'>;

/**
 * What has come together is told together. Begins with what is wrong now. A daemon that restarts is waited for, and
 * has kept the events of the meantime.
 */
export async function* followAlerts(
  daemon: DaemonClient,
  timeoutMs = DAEMON_DOWN_TIMEOUT_MS,
): AsyncGenerator<readonly Alert[], never> {
  const lastHealth = new Map<string, Condition>();
  let { lastSeq: after } = yield* retryUntilReachable(() => daemon.call('events', {}), timeoutMs);
  let newEvents: readonly EventStatus[] = [];
  for (;;) {
    const { devices } = yield* retryUntilReachable(() => daemon.call('status', {}), timeoutMs);
    const alerts = newEvents
      .filter(({ kind }) => ALERT_EVENT_KINDS.has(kind))
      .map((event) => eventToAlert(event, devices));
    for (const device of devices) {
      const before = lastHealth.get(device.name) ?? NO_TROUBLE;
      const now = conditionOf(device) ?? before;
      lastHealth.set(device.name, now);
      if (!isDeepStrictEqual(now, before)) {
        const subject = `${device.name} is ${classifyHealth(device)}`;
        alerts.push({
          kind: now.kind,
          device: device.name,
          leg: null,
          message: formatHealth(device),
          subject,
        });
      }
    }
    if (alerts.length > 0) yield alerts;
    const lastSeenSeq = after;
    const next = () => daemon.call('events', { after: lastSeenSeq, waitMs: WAIT_MS });
    const report = yield* retryUntilReachable(next, timeoutMs);
    after = report.lastSeq;
    newEvents = report.events;
  }
}

/** Who hears that a leg has failed wants to know what to do. */
function eventToAlert(event: EventStatus, devices: readonly DeviceStatus[]): Alert {
  const { kind, device, leg, message } = event;
  const status = devices.find(({ name }) => name === device);
  const subject = `${device}: ${message}`;
  const health = WITH_HEALTH.has(kind) && status !== undefined ? `. ${formatHealth(status)}` : '';
  return { kind, device, leg, message: subject + health, subject };
}

/** Returns undefined during a resync, because the previous condition lasts until the resync finishes. */
function conditionOf(device: DeviceStatus): Condition | undefined {
  const { state, cause, legs } = device;
  if (state === 'resyncing') return undefined;
  if (state === 'failed') return { kind: 'failed', cause };
  const isHealthy = state === 'in-sync' && (legs.length === 0 || isRedundant(device));
  return isHealthy && cause === null ? NO_TROUBLE : { kind: 'degraded', cause };
}

/** Returns one mail for all alerts. The health of a device is left out if another alert already includes it. */
export function formatMail(alerts: readonly Alert[], address: string, prefix: string): string {
  const covered = new Set(
    alerts.filter(({ kind }) => WITH_HEALTH.has(kind)).map(({ device }) => device),
  );
  const isRepeated = ({ kind, device }: Alert): boolean =>
    ['safe', 'degraded', 'failed'].includes(kind) && covered.has(device);
  const lines = [
    ...new Set(alerts.filter((alert) => !isRepeated(alert)).map(({ message }) => message)),
  ];
  const subject = alerts[0]?.subject ?? alerts[0]?.message ?? '';
  return `To: ${address}\nSubject: ${prefix}${subject}\n\n${prefix}${lines.join('\n')}\n`;
}

/** Of a daemon that stays away somebody is told, too: nothing is served. */
async function* retryUntilReachable<T>(
  request: () => Promise<T>,
  timeoutMs: number,
): AsyncGenerator<readonly Alert[], T> {
  const noDevice = { device: '', leg: null };
  const startedMs = performance.now();
  let hasAlerted = false;
  for (;;) {
    try {
      const answer = await request();
      if (hasAlerted)
        yield [{ ...noDevice, kind: 'daemon-back', message: 'dmiod is running again.' }];
      return answer;
    } catch (error) {
      if (!(error instanceof ControlError) || error.code !== 'unreachable') throw error;
      if (!hasAlerted && performance.now() - startedMs >= timeoutMs) {
        hasAlerted = true;
        yield [
          {
            ...noDevice,
            kind: 'daemon-gone',
            message: DAEMON_DOWN_MESSAGE,
            subject: 'dmiod is not running',
          },
        ];
      }
      await sleep(RETRY_MS);
    }
  }
}
