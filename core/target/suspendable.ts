/*
 * The block device in front of a target. It counts the bios in flight, so that a caller can hold new
 * bios back and wait until the target is idle. `suspendIo` and `resumeIo` do only that, for changes
 * that need a pause. `suspend` and `resume` also flush the target and stop its background I/O.
 */

import { assert } from '../base/assert.ts';
import { Ring } from '../base/ring.ts';
import type { Bio, BioCounter } from '../block/bio.ts';
import { bioError, type BlockDevice } from '../block/device.ts';
import { EXTENT_FLAG, type Extent, type FetchCallback } from '../block/extent.ts';
import { stackLimits, type QueueLimits } from '../block/limits.ts';
import type { Completion, Loop } from '../block/loop.ts';
import { REQ_OP } from '../block/op.ts';
import type { Target } from './target.ts';

/** A block device that validates each bio and passes it to a target, or defers it during a suspend. */
export class SuspendableDevice implements BlockDevice, BioCounter {
  readonly name: string;
  readonly loop: Loop;
  readonly target: Target;
  sectors: number;
  limits: QueueLimits;
  /** The number of submitted bios in flight, excluding deferred bios. */
  bioCount = 0;
  private suspended = false;
  private readonly deferredBios = new Ring<Bio>(16);
  private drainCompletion: Completion | null = null;

  constructor(name: string, target: Target, sectors: number, loop: Loop) {
    this.name = name;
    this.loop = loop;
    this.target = target;
    this.sectors = sectors;
    this.limits = stackLimits([target.limits]);
  }

  /**
   * True while new bios are deferred. NBD sessions check this and hold back new requests, because
   * each deferred bio would tie up a payload buffer until the resume.
   */
  get isSuspended(): boolean {
    return this.suspended;
  }

  /** Starts deferring new bios. Once no bio is in flight, the loop calls `drainCompletion.complete`. */
  suspendIo(drainCompletion: Completion): void {
    assert(!this.suspended, 'a device was suspended twice');
    this.suspended = true;
    if (this.bioCount === 0) this.loop.defer(drainCompletion);
    else this.drainCompletion = drainCompletion;
  }

  /**
   * Cancels a `suspendIo` that is still waiting for bios in flight, and resumes I/O. The drain
   * completion is never called. Returns false if no suspend is waiting.
   */
  cancelSuspend(): boolean {
    if (this.drainCompletion === null) return false;
    this.drainCompletion = null;
    this.resumeIo();
    return true;
  }

  /** Gives a suspended, idle device the new size of its target. */
  resizeTarget(sectors: number): void {
    assert(this.suspended && this.bioCount === 0, 'a device was resized with bios in flight');
    this.sectors = sectors;
    // eslint-disable-next-line no-restricted-syntax -- runs only while a device is resized
    this.limits = stackLimits([this.target.limits]);
  }

  /** Ends the suspension and submits the deferred bios in order. The device must have drained. */
  resumeIo(): void {
    assert(
      this.suspended && this.drainCompletion === null,
      'a device was resumed before it was idle',
    );
    this.suspended = false;
    for (let left = this.deferredBios.length; left > 0; left -= 1)
      this.mapBio(this.deferredBios.shift()!);
  }

  submit(bio: Bio): void {
    if (this.suspended) this.deferredBios.push(bio);
    else this.mapBio(bio);
  }

  /** Submits a bio despite the suspension. The code that suspended the device uses this to flush. */
  submitWhileSuspended(bio: Bio): void {
    assert(this.suspended, 'a bio bypassed suspension on a device that is not suspended');
    this.mapBio(bio);
  }

  progress(): number {
    return this.target.progress?.() ?? 0;
  }

  /** Counts a completed bio, and finishes a pending suspend if that bio was the last one in flight. */
  onBioCompleted(): void {
    assert(this.bioCount > 0, 'more bios completed than were submitted');
    this.bioCount -= 1;
    const drainCompletion = this.drainCompletion;
    if (this.bioCount > 0 || drainCompletion === null) return;
    this.drainCompletion = null;
    this.loop.defer(drainCompletion);
  }

  /** An invalid or empty bio completes without reaching the target. */
  private mapBio(bio: Bio): void {
    const error = bioError(this, bio);
    if (error !== 0 || (bio.sectors === 0 && bio.op !== REQ_OP.FLUSH)) {
      bio.error = error;
      this.loop.defer(bio);
      return;
    }
    assert(bio.counter === null, 'a bio was submitted to two suspendable devices');
    bio.counter = this;
    this.bioCount += 1;
    this.target.map(bio);
  }

  getAllocation(sector: number, sectors: number, extent: Extent): void {
    const inside = Math.min(sectors, this.sectors - sector);
    if (this.target.getAllocation === undefined) extent.set(inside, EXTENT_FLAG.DATA);
    else this.target.getAllocation(sector, inside, extent);
  }

  /** Passes the call to the target, unless the device is suspended and allows no I/O. */
  fetchAllocation(sector: number, sectors: number, done: FetchCallback): boolean {
    const inside = Math.min(sectors, this.sectors - sector);
    return !this.suspended && this.target.fetchAllocation?.(sector, inside, done) === true;
  }

  /** Reports flags such as dirty or out of sync at `sector`. They are 0 unless the target is a mirror. */
  getMirrorState(sector: number, sectors: number, extent: Extent): void {
    const inside = Math.min(sectors, this.sectors - sector);
    if (this.target.getMirrorState === undefined) extent.set(inside, 0);
    else this.target.getMirrorState(sector, inside, extent);
  }

  get hasMirrorState(): boolean {
    return this.target.getMirrorState !== undefined;
  }
}
