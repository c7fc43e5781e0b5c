/*
 * The bio, a single I/O request to a single block device, modeled on the kernel's `struct bio`.
 * Bios are pooled and reused. Their completions are delivered by the loop (loop.ts), a queue of
 * callbacks.
 */

import { REQ_FLAG, REQ_OP, type ReqOp } from './op.ts';
import type { BufferRef } from './buffer-ref.ts';
import type { Completion } from './loop.ts';

/**
 * A memory segment of `length` bytes, starting at byte `offset` of `page`. Unlike a kernel page,
 * `page` may be a buffer of any size.
 */
export class BioVec {
  page: Uint8Array;
  offset: number;
  length: number;

  constructor(page: Uint8Array, offset: number, length: number) {
    this.page = page;
    this.offset = offset;
    this.length = length;
  }
}

/**
 * The submitter of a bio, which is notified once per submission. The notification comes from the
 * loop, never from inside `submit`.
 */
export interface BioOwner {
  /** Called when the bio completes. `bio.error` is 0 on success, or a positive errno. */
  endIo(bio: Bio): void;
}

/**
 * Counts in-flight bios. A device that can be suspended implements this, so that a suspend can wait
 * for I/O to drain.
 */
export interface BioCounter {
  onBioCompleted(): void;
}

const NO_BYTES = new Uint8Array(0);

const NO_OWNER: BioOwner = {
  endIo(): void {
    throw new Error('a bio without an owner completed');
  },
};

/**
 * One request to one device. The owner fills in the fields and calls `device.submit`, and must not
 * touch the bio or its memory until `endIo` is called.
 *
 * A READ or WRITE transfers the first `sectors` * 512 bytes of the first `vecCount` entries of
 * `vecs`. The vectors may describe more memory than that, because several bios can share one vector
 * array. Other operations have no memory, and their `vecCount` is 0.
 */
export class Bio implements Completion {
  op: ReqOp = REQ_OP.READ;
  flags: number = REQ_FLAG.NONE;
  sector = 0;
  sectors = 0;
  vecs: readonly BioVec[];
  vecCount = 0;
  /** The first errno that occurred, or 0 if there was no error. */
  error = 0;
  owner: BioOwner = NO_OWNER;
  /**
   * A value for the owner's private use. dm-io, which sends one request to several sector ranges,
   * stores the index of the bio's range here.
   */
  tag = 0;
  /**
   * The device that counts this bio as in flight, if any. Completion resets this to null.
   */
  counter: BioCounter | null = null;
  /**
   * Identifies the client connection that caused this I/O, and tracks timed-out I/O that may still
   * access the bio's memory. Null if the submitter needs neither.
   */
  bufferRef: BufferRef | null = null;
  /**
   * The bio's private vector array, for use when `vecs` cannot point to a shared array. It grows on
   * demand and never shrinks.
   */
  readonly ownVecs: BioVec[] = [];

  constructor() {
    this.vecs = this.ownVecs;
  }

  /** Returns entry `index` of the private vector array, allocating the entry on first use. */
  ownVec(index: number): BioVec {
    let vec = this.ownVecs[index];
    if (vec === undefined) {
      // eslint-disable-next-line no-restricted-syntax -- each entry is allocated once and then reused
      vec = new BioVec(NO_BYTES, 0, 0);
      this.ownVecs[index] = vec;
    }
    return vec;
  }

  setBuffer(page: Uint8Array, offset: number, length: number): void {
    const vec = this.ownVec(0);
    vec.page = page;
    vec.offset = offset;
    vec.length = length;
    this.vecs = this.ownVecs;
    this.vecCount = 1;
  }

  /**
   * Points the bio at the memory that the first `count` entries of `vecs` describe. The entries are
   * copied, so their owner may reuse them while the bio is in flight.
   */
  copyVecs(vecs: readonly BioVec[], count: number): void {
    for (let i = 0; i < count; i += 1) {
      const { page, offset, length } = vecs[i]!;
      const own = this.ownVec(i);
      own.page = page;
      own.offset = offset;
      own.length = length;
    }
    this.vecs = this.ownVecs;
    this.vecCount = count;
  }

  /**
   * Notifies and detaches `counter`, if set, and then calls `owner.endIo`. Only the loop, or code
   * that runs inside another completion callback, may call this. Other code uses `loop.defer(bio)`.
   */
  complete(): void {
    this.releaseCounter();
    this.owner.endIo(this);
  }

  /**
   * Notifies and detaches `counter`. A subclass that overrides `complete` must call this before
   * notifying the submitter.
   */
  protected releaseCounter(): void {
    const counter = this.counter;
    if (counter === null) return;
    this.counter = null;
    counter.onBioCompleted();
  }
}
