/*
 * Lets the requests of an NBD export wait while the export's device is suspended, for example by
 * `dmio suspend`.
 *
 * A suspended device queues bios until it resumes, but a request that waited there would keep its
 * buffer and its write lock for an unlimited time. Requests therefore release both and wait here
 * instead. To detect the resume, this module submits one empty probe bio, which the device queues
 * like any other.
 *
 * This code runs only during a suspension, so unlike the normal I/O path, the code may allocate objects.
 */

import { Bio, type BioOwner } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';

type SuspendableDevice = BlockDevice & { readonly isSuspended?: boolean };

export interface ResumeWaiter {
  onDeviceResumed(): void;
}

/** Tracks the waiters for one export's device, and wakes them when the device resumes. */
export class Suspension implements BioOwner {
  private readonly device: SuspendableDevice;
  private readonly waiters = new Set<ResumeWaiter>();
  /** The probe bio, which covers no sectors and so completes without I/O as soon as the device resumes. */
  private readonly bio = new Bio();
  private isProbeInFlight = false;

  constructor(device: BlockDevice) {
    this.device = device;
    this.bio.owner = this;
  }

  get isActive(): boolean {
    return this.device.isSuspended === true;
  }

  /**
   * Registers `waiter` to be called once when the device resumes, and submits the probe bio unless
   * it is already in flight.
   */
  addWaiter(waiter: ResumeWaiter): void {
    this.waiters.add(waiter);
    if (this.isProbeInFlight) return;
    this.isProbeInFlight = true;
    this.device.submit(this.bio);
  }

  whenResumed(onDeviceResumed: () => void): ResumeWaiter {
    const waiter = { onDeviceResumed };
    this.addWaiter(waiter);
    return waiter;
  }

  /** Calls `waiter` now, unless a resume is already about to call it. */
  wakeEarly(waiter: ResumeWaiter): void {
    if (this.waiters.delete(waiter)) waiter.onDeviceResumed();
  }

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
