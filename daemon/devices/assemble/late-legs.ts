/**
 * Legs on other machines that are there only when a device has been started: their server is, or the network; or it is
 * done with what a daemon had sent that was killed.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import type { Log } from '../../../core/base/ports.ts';
import { isLegUri, parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import { isExportAvailable, wasExportInUse } from '../../remote/leg.ts';
import { describeError } from '../../os/system-error.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';

const MIN_BACKOFF_MS = 250;
const MAX_BACKOFF_MS = 10_000;

/** Of the `DeviceManager` what is needed here. */
interface LateLegManager {
  has(name: string): boolean;
  isFailed(name: string): boolean;
  isWaitingForLegs(name: string): boolean;
  status(name: string): Promise<readonly Pick<DeviceStatus, 'legs'>[]>;
  getLegManager(name: string): { reAdd(leg: string, by: 'itself'): Promise<unknown> };
}

export interface LateLegWatcherOptions {
  readonly manager: LateLegManager;
  readonly log: Log;
  /** Another try with a device that is failed. */
  retryStart(name: string): Promise<void>;
}

/** One that may be there later than the daemon: on another machine, or a device with such a leg. */
export function mayAppearLate(leg: string): boolean {
  return isLegUri(leg) || parseStackedDeviceName(leg) !== undefined;
}

export class LateLegWatcher {
  private readonly options: LateLegWatcherOptions;
  private isStopped = false;

  constructor(options: LateLegWatcherOptions) {
    this.options = options;
  }

  stop(): void {
    this.isStopped = true;
  }

  /** After the first try to start the device; `legs` are all that it names. */
  watch(name: string, legs: readonly string[]): void {
    const lateLegs = legs.filter(mayAppearLate);
    if (lateLegs.length === 0) return;
    // Whatever is wrong with one device, the others serve.
    this.waitForLegs(name, lateLegs).catch((error: unknown) => {
      this.options.log.error(
        { device: name, why: describeError(error) },
        'stopped waiting for legs that were missing at startup',
      );
    });
  }

  private async waitForLegs(name: string, lateLegs: readonly string[]): Promise<void> {
    await this.retryUntilStarted(name, lateLegs);
    await Promise.all(
      lateLegs.filter(wasExportInUse).map((leg) => this.reAddWhenAvailable(name, leg)),
    );
  }

  private async retryUntilStarted(name: string, lateLegs: readonly string[]): Promise<void> {
    const { manager } = this.options;
    for (
      let backoffMs = MIN_BACKOFF_MS;
      manager.isWaitingForLegs(name);
      backoffMs = nextBackoff(backoffMs)
    ) {
      await sleep(backoffMs, undefined, { ref: false });
      const isAnyAvailable = (
        await Promise.all(lateLegs.map((leg) => this.isAvailable(leg)))
      ).includes(true);
      if (this.isStopped) return;
      // What fails is in the log, and in the device's status.
      if (isAnyAvailable && manager.isWaitingForLegs(name)) {
        await this.options.retryStart(name).catch(() => undefined);
      }
    }
  }

  private async isAvailable(leg: string): Promise<boolean> {
    const { manager } = this.options;
    const lower = parseStackedDeviceName(leg);
    return lower === undefined
      ? isExportAvailable(leg)
      : manager.has(lower) && !manager.isFailed(lower);
  }

  /**
   * The mirror was started without it, because a daemon that was killed had used it till then: it waits for no turn,
   * and for no operator, unless one has failed it.
   */
  private async reAddWhenAvailable(name: string, leg: string): Promise<void> {
    const { manager, log } = this.options;
    const isCanceled = (): boolean => this.isStopped || !manager.has(name);
    try {
      for (let backoffMs = MIN_BACKOFF_MS; !isCanceled(); backoffMs = nextBackoff(backoffMs)) {
        const [status] = await manager.status(name);
        const found = status?.legs.find((item) => item.leg === leg);
        if (found?.state !== 'missing' || found.failedByHand) return;
        if (await isExportAvailable(leg)) {
          await manager.getLegManager(name).reAdd(leg, 'itself');
          return;
        }
        await sleep(backoffMs, undefined, { ref: false });
      }
    } catch (error) {
      if (isCanceled()) return;
      log.warn({ device: name, leg, why: describeError(error) }, 'cannot re-add the leg');
    }
  }
}

function nextBackoff(backoffMs: number): number {
  return Math.min(2 * backoffMs, MAX_BACKOFF_MS);
}
