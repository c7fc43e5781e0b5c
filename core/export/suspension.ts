import { Bio, type BioOwner } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';

/** A mapped device keeps back all bios while it is held. */
type SuspendableDevice = BlockDevice & { readonly isSuspended?: boolean };

/** Who goes on when the device is resumed. */
export interface ResumeWaiter {
  onDeviceResumed(): void;
}

/**
 * The device of an export, suspended and resumed. Nobody knows for how long, so who waits for it holds
 * neither memory nor a claim. Nothing of this happens while devices serve, so it may allocate.
 */
export class Suspension implements BioOwner {
  private readonly device: SuspendableDevice;
  private readonly waiters = new Set<ResumeWaiter>();
  /** It has no sectors: a device that is held keeps it back with the others, and then it ends at once. */
  private readonly bio = new Bio();
  private isProbeInFlight = false;

  constructor(device: BlockDevice) {
    this.device = device;
    this.bio.owner = this;
  }

  get isActive(): boolean {
    return this.device.isSuspended === true;
  }

  addWaiter(waiter: ResumeWaiter): void {
    this.waiters.add(waiter);
    if (this.isProbeInFlight) return;
    this.isProbeInFlight = true;
    this.device.submit(this.bio);
  }

  whenResumed(onDeviceResumed: () => void): void {
    this.addWaiter({ onDeviceResumed });
  }

  /** He is gone. */
  removeWaiter(waiter: ResumeWaiter): void {
    this.waiters.delete(waiter);
  }

  endIo(): void {
    this.isProbeInFlight = false;
    const woken = [...this.waiters];
    this.waiters.clear();
    for (const waiter of woken) waiter.onDeviceResumed();
  }
}
