/**
 * Stops devices and closes their legs.
 *
 * The caller first resumes a suspended device, because queued client requests could otherwise never
 * complete. The device then disappears for clients at once, but a leg is closed only when no I/O is
 * in flight on it. A hung leg can delay that indefinitely. It stays locked meanwhile, and the device's
 * name cannot be reused, but the other legs of a mirror are closed without waiting for it.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { pluralize } from '../../core/base/units.ts';
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import type { RemoveReport } from '../../core/control/status.ts';
import type { SuperblockUpdate } from '../../core/mirror/superblock/update.ts';
import { describeError } from '../host/os/system-error.ts';
import type { Device } from './device.ts';
import { NameLockedError } from './name-lock.ts';
import { withTimeout } from '../host/os/timing.ts';

/** How long `close` waits after the final flush for timed-out leg requests to complete. */
const RELEASE_TIMEOUT_MS = 2000;
/**
 * How long `close` then waits for idle legs to be stamped and closed. Stamping reads from each disk,
 * which can take seconds during a shutdown.
 */
export const STAMP_TIMEOUT_MS = 15_000;
const PROGRESS_POLL_MS = 10_000;

/** The longest time that the daemon's shutdown waits for a mirror to fail a hung leg. */
const MAX_FAILOVER_MS = 90_000;

export function listOutOfSyncLegs(mirror: SuperblockUpdate | null): RemoveReport['notInSync'] {
  const outOfSync = mirror?.legs.filter(({ state }) => state !== 'in-sync') ?? [];
  return outOfSync.map(({ path, state }) => ({ leg: path, state }));
}

/** @throws ControlError with code `busy` if the device cannot be removed because it has clients */
export function checkNoClients({ name, connections }: Device): void {
  if (connections === 0) return;
  const clients = pluralize(connections, 'client connection');
  throw new ControlError(
    'busy',
    `cannot remove device ${name}: it has ${clients}. To remove it anyway, use --force`,
  );
}

/** Closes devices, and tracks those whose legs have not been released yet. */
export class ClosingDevices {
  private readonly log: Log;
  private readonly pollMs: number;
  private readonly closing = new Map<string, Device>();
  /** Increases when a device has been flushed, and when its legs have been closed. */
  private finishedSteps = 0;
  /** The `performance.now()` until which each device that is being flushed may still fail a hung leg. */
  private readonly failoverEndsMs = new Map<Device, number>();

  constructor(log: Log, pollMs = PROGRESS_POLL_MS) {
    this.log = log;
    this.pollMs = pollMs;
  }

  /**
   * Returns the sum of `finishedSteps` and the I/O progress counters of all closing devices. Waiting
   * for a leg timeout that will expire counts as progress too.
   */
  progress(): number {
    const nowMs = performance.now();
    if ([...this.failoverEndsMs.values()].some((endMs) => nowMs < endMs)) this.finishedSteps += 1;
    return [...this.closing.values()].reduce(
      (sum, device) => sum + device.progress(),
      this.finishedSteps,
    );
  }

  /**
   * @throws NameLockedError with code `busy` if a removed device with this name still has its legs
   *   open
   */
  checkNotClosing(name: string): void {
    if (!this.closing.has(name)) return;
    throw new NameLockedError(
      'busy',
      `device ${name} was removed with requests in flight, and its legs ` +
        'have not completed them yet. Try again when they have completed',
    );
  }

  /**
   * Flushes a device that is no longer exported, and closes the legs. Resolves when the data is
   * durable and the legs are closed, or when a leg stops responding. In the latter case, closing
   * continues in the background.
   * @param isExiting true at the daemon's shutdown, when nothing can continue in the background. A
   *   mirror then gets the time to fail a hung leg, so that it can close the others.
   * @returns null if the final flush has succeeded, and otherwise the reason.
   *   A flush that has not finished has not succeeded.
   */
  async close(device: Device, isExiting = false): Promise<string | null> {
    const { name, exported } = device;
    const isBusy = exported.requestsInFlight > 0;
    const outcome = { flushError: 'the final flush has not finished' as string | null };
    this.closing.set(name, device);
    const flushed = this.shutDown(device).then((error) => (outcome.flushError = error));
    const legs = { areIdle: false };
    const idleReleased = flushed.then(() => this.logCloseError(device, device.releaseIdleLegs()));
    const released = idleReleased.then(() =>
      this.release(device, () => device.releaseLegs(() => (legs.areIdle = true))),
    );
    const isFlushed = flushed.then(() => true);
    const failoverMs = isExiting ? device.getFailoverMs(MAX_FAILOVER_MS) : 0;
    this.failoverEndsMs.set(device, performance.now() + failoverMs);
    const isDone = await (isBusy
      ? Promise.race([isFlushed, this.waitUntilStalled(device, failoverMs)])
      : isFlushed);
    this.failoverEndsMs.delete(device);
    if (isDone) await withTimeout(idleReleased, STAMP_TIMEOUT_MS);
    const waitForRelease = (timeoutMs: number): Promise<boolean> =>
      withTimeout(released, timeoutMs, false);
    const isReleased =
      (await waitForRelease(isDone ? RELEASE_TIMEOUT_MS : 0)) ||
      (await waitForRelease(legs.areIdle ? STAMP_TIMEOUT_MS : 0));
    if (isReleased) return outcome.flushError;
    // If client requests are still in flight, the mirror is not marked as cleanly stopped, so the
    // next start resyncs the dirty regions.
    this.log.warn({ device: name }, 'device stopped with requests in flight');
    return outcome.flushError;
  }

  /** Closes the legs of a device whose I/O thread has crashed. An error is only logged. */
  async closeCrashed(device: Device): Promise<void> {
    this.closing.set(device.name, device);
    await this.release(device, () => device.closeAfterCrash());
  }

  /**
   * Resolves when the legs have made no progress for one poll interval, or at once if their
   * progress counter is zero. The check begins after `delayMs`.
   */
  private async waitUntilStalled(device: Device, delayMs: number): Promise<false> {
    if (delayMs > 0) await sleep(delayMs, undefined, { ref: false });
    let before = 0;
    for (let now = device.progress(); now !== before; now = device.progress()) {
      before = now;
      await sleep(this.pollMs, undefined, { ref: false });
    }
    return false;
  }

  private async shutDown(device: Device): Promise<string | null> {
    const errorText = (await device.shutDown().catch(describeError)) ?? null;
    this.finishedSteps += 1;
    if (errorText !== null) this.log.error({ device: device.name }, errorText);
    return errorText;
  }

  private async release(device: Device, closeLegs: () => Promise<void>): Promise<true> {
    await this.logCloseError(device, closeLegs());
    this.closing.delete(device.name);
    this.finishedSteps += 1;
    return true;
  }

  private logCloseError({ name }: Device, closed: Promise<void>): Promise<void> {
    return closed.catch((error: unknown) => {
      this.log.error({ device: name, why: describeError(error) }, 'cannot close the legs');
    });
  }
}

/** The longest time that stopping waits for a configuration change in progress. */
const CHANGE_TIMEOUT_MS = 10_000;

/**
 * Resumes a device that is about to be stopped, after any configuration change in progress has
 * finished. Errors are logged. Stops waiting after CHANGE_TIMEOUT_MS, even if the device has not resumed.
 */
export async function resumeForShutdown(device: Device, log: Log): Promise<void> {
  device.currentLegs.timeouts.shortenForStop();
  const resumed = device.legManager.runExclusive(() => device.resume());
  const logged = resumed.catch((error: unknown) => {
    log.error({ device: device.name, why: describeError(error) }, 'cannot resume the device');
  });
  await withChangeTimeout(logged);
}

/** Waits for `change`, but no longer than CHANGE_TIMEOUT_MS. The change is not canceled. */
export async function withChangeTimeout(change: Promise<void>): Promise<void> {
  await withTimeout(change, CHANGE_TIMEOUT_MS);
}
