/** Keeps the health of all devices in the status line that `systemctl status dmiod` shows. */
import type { Log } from '../../core/base/ports.ts';
import {
  describeHealthyDevices,
  needsAttention,
  formatHeadline,
} from '../../core/control/redundancy.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import type { DeviceManager } from '../devices/manager.ts';
import { describeError } from '../host/os/system-error.ts';

/** Some changes raise no event, for example a dropped connection to a remote leg, so all devices are also polled. */
const POLL_MS = 5000;
/** With many devices, the polls are further apart, so that they take a constant share of the CPU. */
const POLL_MS_PER_DEVICE = 100;
const MAX_NAMED_DEVICES = 5;

/**
 * Calls `report` with a one-line summary of the health of all devices, and again whenever the
 * summary changes, until `signal` is aborted. If the status cannot be read, logs a warning and
 * reports the health as unknown.
 */
export async function reportHealth(
  manager: Pick<DeviceManager, 'status' | 'subscribe' | 'has'>,
  report: (text: string) => void,
  log: Log,
  signal: AbortSignal,
): Promise<void> {
  const devices = new Map<string, DeviceStatus>();
  const changed = new Set<string>();
  let wake = (): void => undefined;
  manager.subscribe((name) => {
    changed.add(name);
    setImmediate(wake);
  }, signal);
  let nextPollMs = 0;
  // Between the polls, query only the devices that have changed.
  const refresh = async (): Promise<string> => {
    const names = [...changed];
    changed.clear();
    const isPollDue = performance.now() >= nextPollMs;
    if (isPollDue)
      nextPollMs = performance.now() + Math.max(POLL_MS, POLL_MS_PER_DEVICE * devices.size);
    const queries = isPollDue ? [undefined] : names.filter((name) => manager.has(name));
    const query = (name: string | undefined) =>
      manager.status(name).catch((error: unknown) => {
        if (name === undefined) throw error;
        // The device is being stopped, and a later change or poll will show the outcome.
        return [];
      });
    const found = await Promise.all(queries.map(query));
    for (const name of isPollDue ? devices.keys() : names)
      if (!manager.has(name)) devices.delete(name);
    for (const device of found.flat()) devices.set(device.name, device);
    return describeHealth([...devices.values()]);
  };
  let reported = '';
  const update = async (): Promise<void> => {
    const text = await refresh().catch((error: unknown) => {
      log.warn({ why: describeError(error) }, 'cannot determine the health of the devices');
      return 'Health unknown. For details, run: dmio status';
    });
    if (text !== reported && !signal.aborted) report(text);
    reported = text;
  };
  while (!signal.aborted) {
    await update();
    if (changed.size > 0) continue;
    let timer: NodeJS.Timeout | undefined;
    await new Promise<void>((resolve) => {
      wake = resolve;
      timer = setTimeout(resolve, Math.max(1, nextPollMs - performance.now())).unref();
    });
    clearTimeout(timer);
  }
}

/**
 * Returns a one-line summary that names up to MAX_NAMED_DEVICES devices that need attention and
 * counts the rest. If no device needs attention, the line starts with "HEALTHY", or is "No
 * devices".
 */
export function describeHealth(devices: readonly DeviceStatus[]): string {
  if (devices.length === 0) return 'No devices';
  const unhealthy = devices.filter(needsAttention);
  if (unhealthy.length === 0) return `HEALTHY: ${describeHealthyDevices(devices)}`;
  const parts = unhealthy.slice(0, MAX_NAMED_DEVICES).map(formatHeadline);
  if (unhealthy.length > MAX_NAMED_DEVICES)
    parts.push(`and ${unhealthy.length - MAX_NAMED_DEVICES} more`);
  return `${parts.join('; ')}. For details, run: dmio status`;
}
