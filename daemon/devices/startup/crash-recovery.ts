/**
 * Restarts the devices of an I/O thread that has crashed.
 *
 * Such a device is treated as after a crash of the whole daemon. Its legs are closed without a flush
 * or a metadata update, and it starts again from its device record, which resyncs the dirty regions.
 * No write of the dead thread can land afterward: a write in flight keeps its file locked, so that the
 * leg cannot be opened, and the connections to remote legs are fenced.
 *
 * Until the first attempt has ended, the device counts as starting, so that its clients wait.
 */
import { setImmediate as turn, setTimeout as sleep } from 'node:timers/promises';

import { ignore } from '../../../core/base/expected-errors.ts';
import type { Log } from '../../../core/base/ports.ts';
import { isControlError } from '../../../core/control/error.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import { withChangeTimeout } from '../close.ts';
import type { StartingDevices } from '../starting.ts';
import { startConcurrently } from './start-order.ts';

/** A device stays failed if it would otherwise be restarted more often than this per window. */
const MAX_RESTARTS = 3;
const WINDOW_MS = 10 * 60_000;
/** The delays before the further attempts, if the first attempt fails. */
const RETRY_DELAYS_MS = [1000, 2000, 4000, 8000, 16_000, 32_000];

interface RecoveryHost {
  readonly starting: StartingDevices;
  readonly log: Log;
  /** Starts the device if it is listed as failed. Rejects if the device cannot start. */
  retryStart(name: string): Promise<void>;
  isWaitingForLegs(name: string): boolean;
}

interface CrashedDevice {
  readonly record: DeviceRecord;
  readonly closed: Promise<void>;
}

/** Restarts crashed devices, and limits how often. */
export class CrashRecovery {
  private readonly host: RecoveryHost;
  /** The devices of the thread that has just crashed, by name. */
  private crashed = new Map<string, CrashedDevice>();
  /** The number of restarts of each device within the last `WINDOW_MS`. */
  private readonly restarts = new Map<string, number>();

  constructor(host: RecoveryHost) {
    this.host = host;
  }

  /** Schedules the restart of a device. */
  onCrashed(record: DeviceRecord, closed: Promise<void>): void {
    const { name } = record;
    if ((this.restarts.get(name) ?? 0) >= MAX_RESTARTS) {
      this.host.log.error({ device: name }, 'not restarting the device, because it keeps crashing');
      return;
    }
    this.countRestart(name, 1);
    setTimeout(() => this.countRestart(name, -1), WINDOW_MS).unref();
    this.crashed.set(name, { record, closed });
    // A thread reports all of its devices at once, so they restart together.
    if (this.crashed.size === 1) void turn().then(() => this.restartCrashed());
  }

  private countRestart(name: string, change: number): void {
    const count = (this.restarts.get(name) ?? 0) + change;
    if (count === 0) this.restarts.delete(name);
    else this.restarts.set(name, count);
  }

  private async restartCrashed(): Promise<void> {
    const { crashed, host } = this;
    this.crashed = new Map();
    const legs = new Map([...crashed].map(([name, { record }]) => [name, record.spec.legs]));
    // A failure is not thrown, because the manager publishes it as an event.
    const attempt = (name: string): Promise<void> =>
      host.retryStart(name).catch(ignore(isControlError));
    for (const [name, paths] of legs) host.starting.add(name, paths, null);
    await startConcurrently(legs, async (name) => {
      await withChangeTimeout(crashed.get(name)?.closed ?? Promise.resolve());
      await attempt(name);
      host.starting.onAttempted(name);
    });
    for (const delayMs of RETRY_DELAYS_MS) {
      const failed = [...legs].filter(([name]) => host.isWaitingForLegs(name));
      if (failed.length === 0) return;
      await sleep(delayMs, undefined, { ref: false });
      await startConcurrently(new Map(failed), attempt);
    }
  }
}
