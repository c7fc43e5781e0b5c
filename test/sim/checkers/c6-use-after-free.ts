/*
 * Simulator checker for invariant C6: the NBD server does not use a request buffer after releasing
 * it. The arena is the server's buffer pool, and a slot is the byte offset of one buffer in the
 * arena.
 */

import type { Arena } from '../../../core/block/arena.ts';
import { GARBAGE } from '../model/content.ts';
import { fail, type Checker } from './checker.ts';

/** Names the invariant. `ArenaPoisoner` does the checking. */
export const useAfterFreeChecker: Checker = {
  name: 'C6',
  description: 'an arena buffer is not used between its release and its next allocation',
};

/** The two methods of `Arena` that begin and end the ownership of a slot. */
interface ArenaInternals {
  allocateChunk(lengthBytes: number): number;
  release(slot: number): void;
}

/**
 * Fills free slots with `GARBAGE`, a pattern that no client writes. A write after release is
 * detected when the slot is allocated again. A read after release sends the pattern to a client or
 * a leg, where the checkers that verify sector contents detect it.
 */
export class ArenaPoisoner {
  private readonly arena: Arena;
  private readonly words: Uint32Array;

  constructor(arena: Arena) {
    this.arena = arena;
    const { bytes } = arena;
    this.words = new Uint32Array(bytes.buffer, bytes.byteOffset, bytes.length / 4);
  }

  /**
   * Poisons the whole arena and hooks its allocation and release. Call this while the arena is
   * unused.
   */
  install(): void {
    const { arena, words } = this;
    words.fill(GARBAGE);
    const internals = arena as unknown as ArenaInternals;
    const allocate = internals.allocateChunk.bind(arena);
    const release = internals.release.bind(arena);
    internals.allocateChunk = (lengthBytes): number => {
      const slot = allocate(lengthBytes);
      if (slot >= 0) this.checkPoison(slot);
      return slot;
    };
    internals.release = (slot): void => {
      words.fill(GARBAGE, slot / 4, (slot + arena.slotBytes(slot)) / 4);
      release(slot);
    };
  }

  /** Fails if a newly allocated slot was modified while it was free. */
  private checkPoison(slot: number): void {
    const end = (slot + this.arena.slotBytes(slot)) / 4;
    for (let i = slot / 4; i < end; i += 1) {
      if (this.words[i] !== GARBAGE)
        fail(useAfterFreeChecker, `byte ${4 * i} was written after its release`);
    }
  }
}
