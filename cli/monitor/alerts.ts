/**
 * Produces the alerts of `dmio monitor`, the equivalent of `mdadm --monitor` for dmiod's RAID 1
 * mirrors. channels.ts delivers the alerts.
 *
 * Alerts have four sources: important entries in the daemon's event log, such as the failure of a
 * leg; each new condition of a device (core/control/conditions.ts), and the end of the last one; a
 * device that has vanished without being removed; and the daemon becoming unreachable or returning.
 * Lasting conditions are reported again every day, because any single alert can get lost on its way.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { sortWorstFirst } from '../../core/control/conditions.ts';
import { ControlError } from '../../core/control/error.ts';
import { findEventType } from '../../core/control/events.ts';
import { classifyHealth } from '../../core/control/redundancy.ts';
import type { Condition, DeviceStatus, EventStatus, Health } from '../../core/control/status.ts';
import type { CommandContext } from '../client/context.ts';
import { formatHealth } from '../format/health.ts';
import { formatDate } from '../format/text.ts';
import { MonitorState } from './state.ts';
import { ANSWER_TIMEOUT_MS, StatusCache } from './status-cache.ts';

/** A notification for the operator. An alert that concerns no device has an empty `device`. */
export interface Alert {
  /**
   * The kind of the underlying event, the result of `getAlertKind`, or one of `safe` (no condition is
   * left), `device-vanished`, `daemon-gone`, `daemon-back`, `bad-config` and `test`.
   */
  readonly kind: string;
  readonly device: string;
  readonly leg: string | null;
  readonly message: string;
  /** The health of the device when the alert was raised, or the worst health of all devices. */
  readonly health: Health | 'TEST';
  /** The worst problem of the device, or a short form of `message` if it has none. */
  readonly subject: string;
}

/** An alert before `addHealth` has completed it. */
type News = Omit<Alert, 'health' | 'subject'>;

/** An event needs no alert beside that of the condition which it has caused. Other events share the code of theirs. */
const CONDITION_OF_EVENT: Readonly<Record<string, Condition['code']>> = {
  'transfer-failed': 'job-failed',
  'snapshot-dropped': 'snapshots-lost',
  'checkpoints-dropped': 'snapshots-lost',
  'snapshot-store-damaged': 'snapshots-lost',
  'snapshot-chunk-unreadable': 'snapshots-lost',
};

/** Leaves space for a path in /dev/disk/by-id and what has happened to that disk. */
const MAX_SUMMARY_LENGTH = 160;
const RETRY_MS = 1000;
/** mdadm's mdmonitor-oneshot.timer has the same period. */
const REMINDER_MS = 24 * 3600 * 1000;
/**
 * How long a request to the daemon is retried before an alert is raised. The delay gives the daemon
 * time to restart.
 */
const DAEMON_DOWN_TIMEOUT_MS = 60_000;
const DAEMON_DOWN_MESSAGE =
  'dmiod is not running or does not answer, so client I/O hangs or fails. For details, run: systemctl status dmiod';

type DaemonClient = Pick<CommandContext, 'call'>;

/** The source of time for retries. Tests replace it so that they do not wait for real time. */
interface RetryClock {
  readonly nowMs: () => number;
  readonly sleep: (ms: number) => Promise<void>;
}

const SYSTEM_CLOCK: RetryClock = { nowMs: () => performance.now(), sleep };

/**
 * Returns true if the event raises an alert. A checksum mismatch that an interrupted write can
 * explain raises none, because a power cut causes such mismatches on healthy legs, and the resync
 * repairs them.
 */
function needsAlert({ kind, details }: EventStatus): boolean {
  return (
    (findEventType(kind)?.alert ?? 'quiet') !== 'quiet' && details['mayBeInterruptedWrite'] !== true
  );
}

/**
 * Yields batches of alerts forever. A batch holds the alerts found in one poll of the daemon. The
 * first poll reports the existing conditions, and the events that an
 * earlier monitor with the same `known` state has not handled.
 *
 * If the daemon is unreachable, the generator keeps retrying and yields an alert after `timeoutMs`.
 * The daemon's event log survives a restart, so the generator then continues after the last event
 * that it has seen.
 *
 * A device in `known` that the daemon neither lists nor has removed is reported once as vanished.
 */
export async function* followAlerts(
  daemon: DaemonClient,
  { known = new MonitorState(), timeoutMs = DAEMON_DOWN_TIMEOUT_MS, clock = SYSTEM_CLOCK } = {},
): AsyncGenerator<readonly Alert[], never> {
  /** The keys of the conditions that have been reported, by device. */
  const reported = new Map<string, readonly string[]>();
  const statuses = new StatusCache(daemon, clock.nowMs);
  const outage = { isReported: false };
  const retry = <T>(request: (isRetry: boolean) => Promise<T>) =>
    retryUntilReachable(
      (isRetry) => {
        // The daemon may have restarted with other devices.
        if (isRetry) statuses.invalidate();
        return request(isRetry);
      },
      timeoutMs,
      clock,
      outage,
    );
  let report = yield* retry(() => daemon.call('events', {}, ANSWER_TIMEOUT_MS));
  let newEvents = known.listUnseen(report.events);
  let isFirstPoll = true;
  let remindedMs = clock.nowMs();
  for (;;) {
    const devices = yield* retry(() => statuses.refresh(newEvents));
    if (outage.isReported) yield [createBackAlert(devices)];
    outage.isReported = false;
    const isReminder = clock.nowMs() >= remindedMs + REMINDER_MS;
    if (isReminder) remindedMs = clock.nowMs();
    const earlier = new Map(reported);
    const changes = devices.flatMap((device) => findConditionAlerts(device, reported, isReminder));
    const isCovered = ({ kind, device, leg }: EventStatus): boolean =>
      changes.some(
        (alert) =>
          alert.kind === (CONDITION_OF_EVENT[kind] ?? kind) &&
          alert.device === device &&
          alert.leg === leg,
      );
    const events = newEvents.filter((event) => needsAlert(event) && !isCovered(event));
    const alerts = [...events.map((event) => eventToNews(event, isFirstPoll)), ...changes].map(
      (news) =>
        addHealth(
          news,
          devices.find(({ name }) => name === news.device),
          earlier.get(news.device),
        ),
    );
    const expected = new Set(devices.map(({ name }) => name));
    for (const name of known.names.filter((knownName) => !expected.has(knownName))) {
      const absence = yield* retry(() => classifyAbsence(daemon, name));
      if (absence === 'changing') expected.add(name);
      if (absence === 'removed') reported.delete(name);
      if (absence === 'vanished') {
        reported.set(name, ['vanished']);
        alerts.push(createVanishedAlert(name));
      }
    }
    if (alerts.length > 0) yield alerts;
    known.update([...expected], report.events.at(-1));
    const lastSeenSeq = report.lastSeq;
    // When retrying after an outage, ask the daemon to answer at once instead of waiting for
    // events, because only an answer shows that the outage has ended.
    const next = (isRetry: boolean) => {
      const waitMs = isRetry ? 0 : statuses.waitMs;
      return daemon.call('events', { after: lastSeenSeq, waitMs }, waitMs + ANSWER_TIMEOUT_MS);
    };
    report = yield* retry(next);
    newEvents = report.events;
    isFirstPoll = false;
  }
}

/**
 * Returns an alert for each new condition, or `safe` after the last one. Updates `reported`.
 * @param isReminder true to include the conditions that have already been reported
 */
function findConditionAlerts(
  device: DeviceStatus,
  reported: Map<string, readonly string[]>,
  isReminder: boolean,
): News[] {
  const { name, conditions } = device;
  const before = reported.get(name) ?? [];
  const current = conditions.filter(({ severity }) => severity !== 'info');
  const added = current.filter((condition) => !before.includes(toKey(condition)));
  // Earlier conditions count as lasting until a start or a resync has finished.
  const isChanging = device.state === 'starting' || device.state === 'resyncing';
  reported.set(name, isChanging ? [...before, ...added.map(toKey)] : current.map(toKey));
  if (conditions.length === 0 && before.length > 0)
    return [{ kind: 'safe', device: name, leg: null, message: formatHealth(device) }];
  return (isReminder ? current : added).map((condition) => ({
    kind: getAlertKind(condition),
    device: name,
    leg: condition.leg,
    message: formatHealth(device, condition),
  }));
}

/** The severity is part of the key, because a certificate that has expired deserves another alert. */
function toKey({ code, leg, peer, severity }: Condition): string {
  return JSON.stringify([code, leg, peer, severity]);
}

/**
 * Adds the health and the worst problem of the device, so that good news never hides a problem. Of equally
 * severe conditions, one that is not among the `reported` keys comes first.
 * @param device is undefined if the device has been removed since
 */
function addHealth(
  news: News,
  device: DeviceStatus | undefined,
  reported: readonly string[] = [],
): Alert {
  const problems = device?.conditions.filter(({ severity }) => severity !== 'info') ?? [];
  const critical = problems.filter(({ severity }) => severity === 'critical');
  const worst = critical.length > 0 ? critical : problems;
  const problem = worst.find((one) => !reported.includes(toKey(one))) ?? worst[0];
  return {
    ...news,
    health: device === undefined ? 'ATTENTION' : classifyHealth(device),
    subject: summarize(problem === undefined ? news.message : `${news.device}: ${problem.message}`),
  };
}

/** Returns the first sentence of a message, which says what has happened, shortened for a subject. */
function summarize(message: string): string {
  const [sentence = ''] = message.split(/\.(?: |$)/);
  if (sentence.length <= MAX_SUMMARY_LENGTH) return sentence;
  return `${sentence.slice(0, MAX_SUMMARY_LENGTH).replace(/ \S*$/, '')} ...`;
}

function getAlertKind({ code, health }: Condition): string {
  if (health === 'FAILED') return 'failed';
  return health === 'ATTENTION' ? code : 'degraded';
}

/**
 * Finds out why a status report did not list a known device. The device was `removed` if that is
 * its last event. The device is `changing` if a command is still working on it or the device has
 * come back, and a later poll then decides. Otherwise the device has `vanished`.
 */
async function classifyAbsence(
  daemon: DaemonClient,
  name: string,
): Promise<'removed' | 'changing' | 'vanished'> {
  try {
    const { events, isGone } = await daemon.call('events', { name }, ANSWER_TIMEOUT_MS);
    if (!isGone) return 'changing';
    return events.at(-1)?.kind === 'device-removed' ? 'removed' : 'vanished';
  } catch (error) {
    if (error instanceof ControlError && error.code === 'no-device') return 'vanished';
    throw error;
  }
}

function createVanishedAlert(device: string): Alert {
  const subject = `${device} has VANISHED`;
  const message =
    `${subject}: dmiod no longer serves this device, and has no record of its removal. ` +
    'Check that the state directory is mounted. ' +
    'To start a mirror from its legs, run: dmio assemble LEG...';
  return { kind: 'device-vanished', device, leg: null, message, health: 'FAILED', subject };
}

function createBackAlert(devices: readonly DeviceStatus[]): Alert {
  const subject = 'dmiod is running again';
  const health =
    sortWorstFirst(devices.map((one) => ({ health: classifyHealth(one) })))[0]?.health ?? 'HEALTHY';
  return { kind: 'daemon-back', device: '', leg: null, message: `${subject}.`, health, subject };
}

/** @param isOld true if the event precedes the start of the monitor. The message then starts with its date. */
function eventToNews({ kind, device, leg, message, time }: EventStatus, isOld: boolean): News {
  const date = isOld ? `On ${formatDate(Date.parse(time))}, ` : '';
  return { kind, device, leg, message: `${date}${device}: ${message}` };
}

/** Returns a subject or a message of the alert, after its health and the `sender`. */
export function prefixText({ health }: Alert, sender: string, text: string): string {
  return `${health}: ${sender}: ${text}`;
}

/**
 * Repeats `request` every second until the daemon is reachable, and returns the result. If the
 * daemon is unreachable `timeoutMs` or more after the first failure, yields one
 * `daemon-gone` alert, and notes that in `outage`. Errors other than
 * `unreachable` are rethrown.
 *
 * The time before the first failure does not count, because the first attempt can be a long poll
 * during which the daemon was still running.
 */
async function* retryUntilReachable<T>(
  request: (isRetry: boolean) => Promise<T>,
  timeoutMs: number,
  clock: RetryClock,
  outage: { isReported: boolean },
): AsyncGenerator<readonly Alert[], T> {
  let firstFailureMs: number | null = null;
  for (;;) {
    try {
      return await request(firstFailureMs !== null);
    } catch (error) {
      if (!(error instanceof ControlError) || error.code !== 'unreachable') throw error;
      firstFailureMs ??= clock.nowMs();
      if (!outage.isReported && clock.nowMs() - firstFailureMs >= timeoutMs) {
        outage.isReported = true;
        yield [
          {
            kind: 'daemon-gone',
            device: '',
            leg: null,
            health: 'FAILED',
            message: DAEMON_DOWN_MESSAGE,
            subject: 'dmiod is not running or does not answer',
          },
        ];
      }
      await clock.sleep(RETRY_MS);
    }
  }
}
