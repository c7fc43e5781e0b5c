/**
 * Waits for legs that become available only after the daemon has started.
 *
 * A remote leg (an NBD export) can be late because the server or the network is still starting, or
 * because the server is still processing requests from a previous daemon that was killed. The watcher
 * polls such legs with exponential backoff. The watcher retries devices that could not start. If a
 * mirror started without an export because the server was still busy with the killed daemon's
 * requests, the watcher re-adds that leg.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { ignore } from '../../../core/base/expected-errors.ts';
import type { Log } from '../../../core/base/ports.ts';
import { isControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { isExportAvailable, wasExportInUse } from '../../nbd/remote/leg.ts';
import { describeError } from '../../host/os/system-error.ts';
import { MAY_RE_ADD } from '../../../core/control/commands.ts';
import type { DeviceManager } from '../manager.ts';

const MIN_BACKOFF_MS = 250;
const MAX_BACKOFF_MS = 10_000;

export interface LateLegWatcherOptions {
  readonly manager: DeviceManager;
  readonly log: Log;
  retryStart(name: string): Promise<void>;
}

/** Runs one background retry loop per watched device, until `stop` is called. */
export class LateLegWatcher {
  private readonly options: LateLegWatcherOptions;
  private isStopped = false;

  constructor(options: LateLegWatcherOptions) {
    this.options = options;
  }

  stop(): void {
    this.isStopped = true;
  }

  /**
   * Starts watching a device after the first start attempt. `legs` lists all its legs. Does nothing
   * if none of them can appear late. An error ends the watch and is only logged.
   */
  watch(name: string, legs: readonly string[]): void {
    const lateLegs = legs.filter(isLegUri);
    if (lateLegs.length === 0) return;
    // If waiting for the legs fails, only log the error, so that one device cannot bring down the
    // others.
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
        await Promise.all(lateLegs.map((leg) => isExportAvailable(leg)))
      ).includes(true);
      if (this.isStopped) return;
      // Retry the start if a missing leg has become available. Ignore a failed start, because the
      // manager reports the error in the log and in the device's status.
      if (isAnyAvailable && manager.isWaitingForLegs(name)) {
        await this.options.retryStart(name).catch(ignore(isControlError));
      }
    }
  }

  /**
   * Waits for an export that was missing at startup because a killed daemon had been using it, and
   * makes one attempt to re-add the leg. A failure is only logged. The attempt is made even if
   * automatic re-adding is disabled, and without the usual delay. Does nothing if the leg is no
   * longer missing or was failed manually.
   */
  private async reAddWhenAvailable(name: string, leg: string): Promise<void> {
    const { manager, log } = this.options;
    const isCanceled = (): boolean => this.isStopped || !manager.has(name);
    try {
      for (let backoffMs = MIN_BACKOFF_MS; !isCanceled(); backoffMs = nextBackoff(backoffMs)) {
        const [status] = await manager.getLocalStatus(name, 0);
        const found = status?.legs.find((item) => item.leg === leg);
        if (found?.state !== 'missing' || found.failedByHand) return;
        if (await isExportAvailable(leg)) {
          await manager.withDevice(name, MAY_RE_ADD, ({ legManager }) =>
            legManager.reAdd(leg, 'automatic'),
          );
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
