// Takes the write stamps (legs/inspect/write-stamps.ts) of the legs that leave a running mirror.
import type { WriteStamp } from '../../state/device-record.ts';
import type { FileDevice } from '../../host/files/file-device.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import { readLegIdentity, type LegIdentity } from '../../legs/identity.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { LegContext } from './context.ts';
import { type LegBaseline, readWriteStamp } from '../../legs/inspect/write-stamps.ts';
import { withTimeout } from '../../host/os/timing.ts';

/** The longest time that `dmio leg fail` waits for the leg's remaining I/O and the stamp. */
const IDLE_TIMEOUT_MS = 2000;

/**
 * Stamps the legs that leave one running mirror, so that a later re-add can tell whether they were
 * modified.
 */
export class ExternalWriteDetector {
  /**
   * The identity of each leg when it was added or last closed. If another file or disk appears at
   * the same path and the mirror refuses it, the entry stays unchanged.
   */
  private readonly lastIdentities = new Map<string, LegIdentity>();
  /** The identity of each inactive leg after the mirror's last I/O completed. */
  private readonly idleIdentities = new Map<string, LegIdentity>();
  /**
   * The stamps inherited from before this start of the device. Those legs may already have been
   * modified, so a new stamp must not replace the old one.
   */
  private readonly stampsAtStart: Map<string, WriteStamp>;
  private readonly pendingStamps = new Map<string, Promise<void>>();
  private readonly context: LegContext;
  private readonly legs: OpenLegs;

  constructor(context: LegContext) {
    this.context = context;
    this.legs = context.currentLegs;
    this.stampsAtStart = new Map(context.currentLegs.writeStamps);
  }

  async onLegAdded(path: string): Promise<void> {
    const device = this.legs.devices.get(path);
    if (device !== undefined) this.lastIdentities.set(path, await readLegIdentity(device));
  }

  onLegRemoved(path: string): void {
    this.lastIdentities.delete(path);
    this.onLegActive(path);
  }

  /** Discards the stamp of a leg, because the mirror writes to the leg again. */
  onLegActive(path: string): void {
    this.idleIdentities.delete(path);
    this.pendingStamps.delete(path);
    this.legs.setWriteStamp(path, undefined);
    this.stampsAtStart.delete(path);
  }

  /** Discards any old stamp of a leg that has just failed, and schedules a new one. */
  onLegFailed(path: string): void {
    this.onLegActive(path);
    this.stampWhenIdle(path);
  }

  /**
   * Stamps an inactive leg in the background, as soon as the mirror's I/O to the leg has completed.
   * Only open local legs are stamped, and errors are ignored.
   */
  stampWhenIdle(path: string): void {
    const device = this.legs.devices.get(path);
    this.idleIdentities.delete(path);
    // Skip a leg that is closed or is an NBD export. An export has no stamp, and its content is
    // checked when it is reopened.
    if (device === undefined || device instanceof RemoteLeg) return;
    // Ignore errors from taking the stamp, because the device may be stopping or the leg's
    // filesystem may have failed.
    const pending = this.takeStamp(path, device).catch(() => undefined);
    this.pendingStamps.set(path, pending);
  }

  /**
   * Waits until the leg is idle, and saves the stamp in the device record unless an inherited stamp
   * exists. Saves nothing if the leg has been re-added in the meantime or has no reliable stamp.
   */
  private async takeStamp(path: string, device: FileDevice): Promise<void> {
    const isInactive = await this.context.runner.call('wait-for-leg-idle', { leg: path });
    if (!isInactive || this.legs.devices.get(path) !== device) return;
    const current = await readWriteStamp(device);
    // Discard the stamp if the leg was re-added while the stamp was being read. A re-add reopens
    // the leg, and therefore replaces the device object.
    if (this.legs.devices.get(path) !== device || current === null) return;
    const before = this.stampsAtStart.get(path);
    this.idleIdentities.set(path, stampToIdentity(before ?? current));
    if (before !== undefined) return;
    this.legs.setWriteStamp(path, current);
    await this.context.saveRecord();
  }

  /**
   * Waits up to IDLE_TIMEOUT_MS for a pending stamp, so that later writes by other programs can be
   * detected. A timeout is not reported.
   */
  async waitForStamp(path: string): Promise<void> {
    await withTimeout(this.pendingStamps.get(path), IDLE_TIMEOUT_MS);
  }

  /**
   * Closes a leg if it is open, and returns the baseline with which to compare the leg after
   * reopening.
   */
  async close(path: string): Promise<LegBaseline> {
    const device = this.legs.devices.get(path);
    const stamp = this.legs.writeStamps.get(path);
    const recorded = stamp === undefined ? undefined : stampToIdentity(stamp);
    if (device === undefined)
      return { identity: this.lastIdentities.get(path) ?? recorded, wasUnlocked: true };
    // If the leg's identity cannot be read because its filesystem has failed, treat the identity as
    // unknown, so that no file that later appears at this path matches the leg.
    const current = await readLegIdentity(device).catch(() => undefined);
    const idleIdentity =
      current === undefined ? undefined : (this.idleIdentities.get(path) ?? recorded);
    await this.legs.closeOne(path);
    const known = idleIdentity ?? current;
    if (known === undefined) this.lastIdentities.delete(path);
    else this.lastIdentities.set(path, known);
    return { identity: known, wasUnlocked: idleIdentity !== undefined };
  }
}

function stampToIdentity({ key, written }: WriteStamp): LegIdentity {
  return { key, written, isShared: false, sectors: 0 };
}
