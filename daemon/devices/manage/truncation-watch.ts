/**
 * Finds files of a mirror that somebody has cut, for the next write behind the new end would make holes of the rest;
 * and those that were deleted, or replaced, which take along what they hold when the daemon stops.
 */
import type { Log } from '../../../core/base/ports.ts';
import { sectorsFloor } from '../../../core/base/units.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { reasonOf } from '../../os/system-error.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { LegDevice } from '../../legs/open-leg.ts';
import { unmarkedMirrorOf } from '../../table/print.ts';
import type { Runner } from '../../runtime/runner.ts';

/** What a write makes long again before somebody has looked is found by a scrub only. */
const LOOK_MS = 2000;

export class CutLegs {
  private readonly name: string;
  private readonly runner: Runner;
  private readonly legs: () => OpenLegs;
  private readonly log: Log;
  /** Nobody need be told of these again, or they are being looked at. */
  private readonly cut = new WeakSet<LegDevice>();
  private readonly deleted = new WeakSet<LegDevice>();
  /** Their deletion is in the log. */
  private readonly logged = new WeakSet<LegDevice>();
  /** What was found is dealt with one after the other. */
  private last: Promise<void> = Promise.resolve();
  private readonly timer: NodeJS.Timeout;

  /** `legs`: of the live table. */
  constructor(name: string, runner: Runner, legs: () => OpenLegs, log: Log) {
    this.name = name;
    this.runner = runner;
    this.legs = legs;
    this.log = log;
    this.timer = setInterval(() => void this.look(), LOOK_MS).unref();
  }

  stop(): void {
    clearInterval(this.timer);
  }

  /** Fulfilled when what was found is out, or stays because it must. */
  look(): Promise<void> {
    // First those that have lost data: one that was deleted has all of it, and may have to stand for them.
    for (const [leg, device] of this.legs().devices) {
      if (device instanceof RemoteLeg || this.cut.has(device) || !device.isCut()) continue;
      this.cut.add(device);
      this.afterLast(leg, () => this.putOut(leg, device));
    }
    for (const [leg, device] of this.legs().devices) {
      if (device instanceof RemoteLeg || this.deleted.has(device) || !device.isDeleted()) continue;
      this.deleted.add(device);
      this.afterLast(leg, () => this.leave(leg, device));
    }
    return this.last;
  }

  private afterLast(leg: string, act: () => Promise<void>): void {
    this.last = this.last.then(act).catch((error: unknown) => {
      // The device may be going away, or its thread have ended.
      this.log.warn(
        { device: this.name, leg, why: reasonOf(error) },
        'cannot mark the leg as failed',
      );
    });
  }

  private async putOut(leg: string, device: FileDevice): Promise<void> {
    if (await this.isSpare(leg, await device.sectorsNow())) {
      this.cut.delete(device);
      return;
    }
    this.log.error({ device: this.name, leg }, 'the leg file was truncated');
    await this.runner.call('leg-is-cut', { leg });
  }

  /** The file still has all of the leg: what was cut was behind it, where a leg with its metadata has that. */
  private async isSpare(path: string, sectors: number): Promise<boolean> {
    const { tableLines, sizeBytes } = await this.runner.call('snapshot', null);
    const leg = unmarkedMirrorOf(tableLines)?.legs.find((one) => one.path === path);
    return leg !== undefined && leg.startSector + sectorsFloor(sizeBytes) <= sectors;
  }

  private async leave(leg: string, device: FileDevice): Promise<void> {
    if (!this.logged.has(device)) {
      this.log.error({ device: this.name, leg }, 'the leg file was deleted');
    }
    this.logged.add(device);
    if (!(await this.runner.call('leg-is-deleted', { leg }))) this.deleted.delete(device);
  }
}
