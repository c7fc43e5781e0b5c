// Takes the write stamps (legs/inspect/write-stamps.ts) of the legs that leave a running mirror.
import { ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import { FileDevice } from '../../host/files/file-device.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { readWriteStamp } from '../../legs/inspect/write-stamps.ts';
import type { LegContext } from './context.ts';

/** The longest time that `dmio leg fail` waits for the leg's remaining I/O and the stamp. */
const IDLE_TIMEOUT_MS = 2000;

/**
 * Stamps the leg files that leave one running mirror, so that a later re-add can tell whether they were
 * modified.
 */
export class ExternalWriteDetector {
  private readonly pendingStamps = new Map<string, Promise<void>>();
  private readonly context: LegContext;

  constructor(context: LegContext) {
    this.context = context;
  }

  /** Discards the stamp of a leg that the mirror writes to again, or has removed. */
  forgetStamp(path: string): void {
    this.pendingStamps.delete(path);
    this.context.currentLegs.setWriteStamp(path, undefined);
  }

  /** Discards any old stamp of a leg that has just failed, and schedules a new one. */
  onLegFailed(path: string): void {
    this.forgetStamp(path);
    this.stampWhenIdle(path);
  }

  /** Stamps an inactive leg in the background, as soon as the mirror's I/O to the leg has completed. */
  stampWhenIdle(path: string): void {
    const device = this.context.currentLegs.devices.get(path);
    if (!(device instanceof FileDevice)) return;
    // Ignore errors, because the device may be stopping or the leg's filesystem may have failed.
    const pending = this.takeStamp(path, device).catch(ignore(isOperationalError));
    this.pendingStamps.set(path, pending);
  }

  private async takeStamp(path: string, device: FileDevice): Promise<void> {
    const { runner, currentLegs: legs } = this.context;
    // A re-add reopens the leg, and therefore replaces the device object.
    const wasReAdded = (): boolean => legs.devices.get(path) !== device;
    if (!(await runner.call('wait-for-leg-idle', { leg: path })) || wasReAdded()) return;
    const stamp = await readWriteStamp(device);
    // A stamp from before the start may be the evidence of a write.
    if (stamp === null || wasReAdded() || legs.writeStamps.has(path)) return;
    legs.setWriteStamp(path, stamp);
    await this.context.recordWriter.save();
  }

  /**
   * Waits up to IDLE_TIMEOUT_MS for a pending stamp, so that later writes by other programs can be
   * detected. A timeout is not reported.
   */
  async waitForStamp(path: string): Promise<void> {
    await withTimeout(this.pendingStamps.get(path), IDLE_TIMEOUT_MS);
  }
}
