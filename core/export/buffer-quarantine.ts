import { NO_SLOT, SlotRequest, type Arena } from '../block/arena.ts';
import type { BufferRef } from '../block/buffer-ref.ts';

/**
 * Memory of a request that somebody was given up on for: he may read or write it any time. It is nobody
 * else's until he has said that he is done, which may be never; meanwhile the arena has it no more.
 * Nothing of this happens while devices answer, so it may allocate.
 */
export function quarantineSlot(arena: Arena, slot: number, bufferRef: BufferRef): void {
  bufferRef.freeWhenUnpinned(() => {
    arena.release(slot);
  });
  arena.quarantine(slot);
}

/** The requests of one connection that lost their memory half-way, and go on in other. */
export class ReplacementBuffers {
  private readonly arena: Arena;
  private readonly waits = new Set<SlotRequest>();

  constructor(arena: Arena) {
    this.arena = arena;
  }

  get isWaiting(): boolean {
    return this.waits.size > 0;
  }

  /** Another slot in place of one that is lost; `granted` from the loop, or at once. `holdsNoMemory`: the connection. */
  allocate(lengthBytes: number, holdsNoMemory: boolean, onGranted: (slot: number) => void): void {
    const { arena } = this;
    let slot = arena.allocatePriority(lengthBytes);
    if (slot === NO_SLOT && holdsNoMemory) slot = arena.allocateSpare(lengthBytes);
    if (slot !== NO_SLOT) {
      onGranted(slot);
      return;
    }
    const wait = new SlotRequest();
    wait.hasPriority = true;
    wait.owner = {
      onSlotGranted: () => {
        this.waits.delete(wait);
        onGranted(wait.slot);
      },
    };
    this.waits.add(wait);
    arena.wait(wait, lengthBytes);
  }

  /** The connection holds nothing any more: a short one need not wait in the line. */
  grantSpareSlot(): void {
    const { arena } = this;
    for (const wait of this.waits) {
      if (!arena.hasSpareSlot(wait.lengthBytes) || !arena.cancel(wait)) continue;
      wait.slot = arena.allocateSpare(wait.lengthBytes);
      wait.complete();
      return;
    }
  }
}
