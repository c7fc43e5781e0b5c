import type { Arena } from '../../../core/block/arena.ts';
import { GARBAGE } from '../model/content.ts';
import { fail, type Checker } from './checker.ts';

/** Released memory is filled with what no write has asked for: who sends or writes it shows. */
export const useAfterFreeChecker: Checker = {
  name: 'C6',
  description: 'memory of the arena is left alone from its release until somebody gets it again',
};

/** The arena's own methods, between which a slot is somebody's. */
interface ArenaInternals {
  allocateChunk(lengthBytes: number): number;
  release(slot: number): void;
}

export class ArenaPoisoner {
  private readonly arena: Arena;
  private readonly words: Uint32Array;

  constructor(arena: Arena) {
    this.arena = arena;
    const { bytes } = arena;
    this.words = new Uint32Array(bytes.buffer, bytes.byteOffset, bytes.length / 4);
  }

  install(): void {
    const { arena, words } = this;
    words.fill(GARBAGE);
    const internals = arena as unknown as ArenaInternals;
    const take = internals.allocateChunk.bind(arena);
    const release = internals.release.bind(arena);
    internals.allocateChunk = (lengthBytes): number => {
      const slot = take(lengthBytes);
      if (slot >= 0) this.checkPoison(slot);
      return slot;
    };
    internals.release = (slot): void => {
      words.fill(GARBAGE, slot / 4, (slot + arena.slotBytes(slot)) / 4);
      release(slot);
    };
  }

  private checkPoison(slot: number): void {
    const end = (slot + this.arena.slotBytes(slot)) / 4;
    for (let i = slot / 4; i < end; i += 1) {
      if (this.words[i] !== GARBAGE)
        fail(useAfterFreeChecker, `byte ${4 * i} was written after its release`);
    }
  }
}
