/**
 * Polls the leg files of a running device, and reports files that were truncated, deleted or
 * replaced, so that a mirror can fail those legs, and a linear device can fail itself.
 *
 * Writes to such files do not fail. After a truncation, the next write beyond the new end extends
 * the file and leaves a hole that reads as zeros. A deleted or replaced file keeps working through
 * its open descriptor, but its data disappears when the daemon closes the file.
 */
import type { Log } from '../../../core/base/ports.ts';
import type { FileDevice } from '../../host/files/file-device.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import { describeError } from '../../host/os/system-error.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { LegDevice } from '../../legs/open-leg.ts';
import type { Runner } from '../../engine/running-device/runner.ts';
import { SerialQueue } from '../../host/os/timing.ts';

/** If a write extends a truncated file again between two polls, only a scrub finds the damage. */
const POLL_INTERVAL_MS = 2000;

/** Watches the local legs of one device, from construction until `stop`. */
export class TruncationWatcher {
  private readonly name: string;
  private readonly runner: Runner;
  private readonly legs: OpenLegs;
  private readonly log: Log;
  /** The legs whose truncation or deletion has been reported or is being handled. */
  private readonly truncated = new WeakSet<LegDevice>();
  private readonly deleted = new WeakSet<LegDevice>();
  /**
   * The legs whose deletion has been logged, so that repeated attempts to fail them log only once.
   */
  private readonly loggedDeleted = new WeakSet<LegDevice>();
  private readonly findings = new SerialQueue();
  private readonly timer: NodeJS.Timeout;

  constructor(name: string, runner: Runner, legs: OpenLegs, log: Log) {
    this.name = name;
    this.runner = runner;
    this.legs = legs;
    this.log = log;
    this.timer = setInterval(() => void this.poll(), POLL_INTERVAL_MS).unref();
  }

  stop(): void {
    clearInterval(this.timer);
  }

  /**
   * Checks all local legs now. Resolves when each affected leg has been failed, or has been kept
   * because the mirror needs it or the truncation removed no data. Errors from failing a leg are
   * only logged.
   */
  poll(): Promise<void> {
    // Handle truncated legs before deleted ones, because a deleted file still has all its data and
    // may have to remain as the last good copy.
    for (const [leg, device] of this.legs.devices) {
      if (device instanceof RemoteLeg || this.truncated.has(device) || !device.isTruncated())
        continue;
      this.truncated.add(device);
      this.enqueue(leg, () => this.onTruncated(leg, device));
    }
    for (const [leg, device] of this.legs.devices) {
      if (device instanceof RemoteLeg || this.deleted.has(device) || !device.isDeleted()) continue;
      this.deleted.add(device);
      this.enqueue(leg, () => this.onDeleted(leg, device));
    }
    return this.findings.drain();
  }

  /** Runs `action` after all earlier actions, and logs any error instead of throwing it. */
  private enqueue(leg: string, action: () => Promise<void>): void {
    this.findings.run(action).catch((error: unknown) => {
      // Only log a failed action, because the device may be stopping or its I/O thread may have
      // exited.
      this.log.warn(
        { device: this.name, leg, why: describeError(error) },
        'cannot mark the leg as failed',
      );
    });
  }

  /**
   * Logs a truncation and reports it to the mirror, unless the file still contains the leg's whole
   * data area.
   */
  private async onTruncated(leg: string, device: FileDevice): Promise<void> {
    if (await this.isDataIntact(leg, await device.readCurrentSectors())) {
      this.truncated.delete(device);
      return;
    }
    this.log.error({ device: this.name, leg }, 'the leg file was truncated');
    await this.runner.call('report-leg-truncated', { leg });
  }

  /**
   * Returns true if a file of `sectors` still contains the leg's whole data area. Always false for
   * a writable mirror, because its metadata is at the end of the file.
   */
  private async isDataIntact(path: string, sectors: number): Promise<boolean> {
    const { spec } = await this.runner.call('status', null);
    if (spec.kind === 'mirror' && !this.legs.isReadOnly) return false;
    return spec.legs.some((leg) => leg === path) && spec.sectors <= sectors;
  }

  /**
   * Asks the mirror to fail a deleted leg. If the mirror keeps the leg as the last good copy, the
   * next poll asks again.
   */
  private async onDeleted(leg: string, device: FileDevice): Promise<void> {
    if (!this.loggedDeleted.has(device)) {
      this.log.error({ device: this.name, leg }, 'the leg file was deleted');
    }
    this.loggedDeleted.add(device);
    if (!(await this.runner.call('report-leg-deleted', { leg }))) this.deleted.delete(device);
  }
}
