/*
 * The dm-io request object. A request applies one operation and one buffer to up to 64 regions,
 * where a region is a range of sectors on one device.
 *
 * If a device hangs, the client can abandon a bio: the request then completes with an error
 * although the device still holds the bio. A `BufferRef` tracks whether such a bio may still access
 * the buffer.
 */

import { assert } from '../base/assert.ts';
import { ErrorBits, MAX_REGIONS } from '../base/error-bits.ts';
import type { BlockDevice } from '../block/device.ts';
import { BufferRef } from '../block/buffer-ref.ts';
import type { Completion } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../block/op.ts';
import { DmIoMemory } from './memory.ts';
import { makeRegion, type IoRegion } from './region.ts';

/** The object that is notified when a request completes. */
export interface DmIoOwner {
  /**
   * Called from the loop, once per submission, after the last bio of the last region has completed.
   * The request belongs to the owner again, and may be resubmitted from this callback.
   *
   * Bit i of `request.errorBits` is set if and only if part of region i failed.
   * `request.regions[i].error` holds that region's first errno, except that any other error takes
   * precedence over ENOSPC.
   */
  dmIoDone(request: DmIoRequest): void;
}

/** A callback that runs just before a request's owner is notified. */
export interface CompletionHook {
  beforeComplete(request: DmIoRequest): void;
}

/**
 * The default owner. `dmIo` treats a request with this owner as synchronous, as the kernel does for
 * `notify.fn == NULL`.
 */
export const NO_OWNER: DmIoOwner = {
  dmIoDone(): void {
    throw new Error('a dm-io request without an owner completed');
  },
};

/**
 * A reusable request for 0 to 64 regions, usually embedded in the submitter's per-request state.
 * For each use, set the operation, flags, memory and regions, then call `client.submit`. The
 * request, its regions and its memory belong to dm-io until `dmIoDone` is called.
 */
export class DmIoRequest implements Completion {
  op: ReqOp = REQ_OP.READ;
  /**
   * REQ_FLAG bits, which are copied to every data bio. PREFLUSH is not copied: the client sends
   * separate FLUSH bios first.
   */
  flags: number = REQ_FLAG.NONE;
  readonly memory = new DmIoMemory();
  /**
   * Set this if the buffer belongs to a request of an upper layer: every bio then carries that
   * request's `BufferRef`. Null if the buffer belongs to this request's owner, in which case bios
   * carry `ownBufferRef`.
   */
  bufferRef: BufferRef | null = null;
  /**
   * The reference that bios carry when `bufferRef` is null. Lower layers of a device stack pass the
   * reference on, so it also shows when one of those layers has abandoned a bio.
   */
  ownBufferRef = new BufferRef(null);
  readonly regions: IoRegion[] = [];
  regionCount = 0;
  owner: DmIoOwner = NO_OWNER;
  readonly errorBits = new ErrorBits();
  /**
   * True if an abandoned bio may still access the buffer. The bio may have been abandoned by this
   * request's client or by a lower layer. dm-io sets the flag, and the owner clears it after giving
   * the request a different buffer.
   */
  hasAbandonedIo = false;
  /** True for a READ that must reach the device whatever `DmIoClient.readMask` says, such as a probe. */
  ignoresReadMask = false;
  /**
   * Called once, just before the owner is notified, and then reset to null. When a flush fails on
   * one device of a RAID 1 mirror, the mirror sets this hook to learn when the request has
   * completed on the other devices too.
   */
  completionHook: CompletionHook | null = null;

  // The remaining fields are internal to dm-io.
  inFlight = false;
  /**
   * The number of bios in flight, plus one during dispatch so that the request cannot complete
   * before the last bio is submitted.
   */
  references = 0;
  /** True while the request is sending or waiting for its FLUSH bios, before any data is sent. */
  isInPreflush = false;
  /** The index of the region that is being dispatched. */
  dispatchIndex = 0;
  /** The number of sectors of that region that have been submitted. */
  dispatchedSectors = 0;

  /** Empties the region list. The region objects are kept for reuse. */
  clearRegions(): void {
    assert(!this.inFlight, 'regions of a dm-io request in flight must not change');
    this.regionCount = 0;
  }

  /**
   * Appends a region of `count` sectors. `memorySector` is the offset of the region's data in the
   * request's buffer, in sectors.
   */
  addRegion(device: BlockDevice, sector: number, count: number, memorySector = 0): void {
    assert(!this.inFlight, 'regions of a dm-io request in flight must not change');
    assert(this.regionCount < MAX_REGIONS, 'more than 64 regions');
    let region = this.regions[this.regionCount];
    if (region === undefined) {
      region = makeRegion(device, sector, count);
      this.regions[this.regionCount] = region;
    }
    region.device = device;
    region.sector = sector;
    region.count = count;
    region.memorySector = memorySector;
    region.error = 0;
    this.regionCount += 1;
  }

  /**
   * Marks the request as no longer in flight, runs `completionHook` if set, and calls
   * `owner.dmIoDone`. Called only by the loop or from another completion callback.
   */
  complete(): void {
    assert(this.inFlight, 'a dm-io request completed twice');
    this.inFlight = false;
    if (this.completionHook !== null) {
      const hook = this.completionHook;
      this.completionHook = null;
      hook.beforeComplete(this);
    }
    this.owner.dmIoDone(this);
  }
}
