/**
 * Finds files of a mirror that somebody has cut, for the next write behind the new end would make holes of the rest;
 * and those that were deleted, or replaced, which take along what they hold when the daemon stops.
 */
import type { Log } from '../../../core/base/ports.ts';
import { sectorsFloor } from '../../../core/base/units.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { describeError } from '../../os/system-error.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { LegDevice } from '../../legs/open-leg.ts';
import { parseNonNativeMirror } from '../../table/print.ts';
import type { Runner } from '../../runtime/runner.ts';

/** What a write makes long again before somebody has looked is found by a scrub only. */
const POLL_INTERVAL_MS = 2000;

export class TruncationWatcher {
  private readonly name: string;
  private readonly runner: Runner;
  private readonly legs: () => OpenLegs;
  private readonly log: Log;
  /** Nobody need be told of these again, or they are being looked at. */
  private readonly truncated = new WeakSet<LegDevice>();
  private readonly deleted = new WeakSet<LegDevice>();
  /** Their deletion is in the log. */
  private readonly loggedDeleted = new WeakSet<LegDevice>();
  /** What was found is dealt with one after the other. */
  private queueTail: Promise<void> = Promise.resolve();
  private readonly timer: NodeJS.Timeout;

  /** `legs`: of the live table. */
  constructor(name: string, runner: Runner, legs: () => OpenLegs, log: Log) {
    this.name = name;
    this.runner = runner;
    this.legs = legs;
    this.log = log;
    this.timer = setInterval(() => void this.poll(), POLL_INTERVAL_MS).unref();
  }

  stop(): void {
    clearInterval(this.timer);
  }

  /** Fulfilled when what was found is out, or stays because it must. */
  poll(): Promise<void> {
    // First those that have lost data: one that was deleted has all of it, and may have to stand for them.
    for (const [leg, device] of this.legs().devices) {
      if (device instanceof RemoteLeg || this.truncated.has(device) || !device.isTruncated())
        continue;
      this.truncated.add(device);
      this.enqueue(leg, () => this.onTruncated(leg, device));
    }
    for (const [leg, device] of this.legs().devices) {
      if (device instanceof RemoteLeg || this.deleted.has(device) || !device.isDeleted()) continue;
      this.deleted.add(device);
      this.enqueue(leg, () => this.onDeleted(leg, device));
    }
    return this.queueTail;
  }

  private enqueue(leg: string, action: () => Promise<void>): void {
    this.queueTail = this.queueTail.then(action).catch((error: unknown) => {
      // The device may be going away, or its thread have ended.
      this.log.warn(
        { device: this.name, leg, why: describeError(error) },
        'cannot mark the leg as failed',
      );
    });
  }

  private async onTruncated(leg: string, device: FileDevice): Promise<void> {
    if (await this.isDataIntact(leg, await device.readCurrentSectors())) {
      this.truncated.delete(device);
      return;
    }
    this.log.error({ device: this.name, leg }, 'the leg file was truncated');
    await this.runner.call('leg-is-cut', { leg });
  }

  /** The file still has all of the leg: what was cut was behind it, where a leg with its metadata has that. */
  private async isDataIntact(path: string, sectors: number): Promise<boolean> {
    const { tableLines, sizeBytes } = await this.runner.call('status', null);
    const leg = parseNonNativeMirror(tableLines)?.legs.find((item) => item.path === path);
    return leg !== undefined && leg.startSector + sectorsFloor(sizeBytes) <= sectors;
  }

  private async onDeleted(leg: string, device: FileDevice): Promise<void> {
    if (!this.loggedDeleted.has(device)) {
      this.log.error({ device: this.name, leg }, 'the leg file was deleted');
    }
    this.loggedDeleted.add(device);
    if (!(await this.runner.call('leg-is-deleted', { leg }))) this.deleted.delete(device);
  }
}
