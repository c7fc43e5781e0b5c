import { NO_SLOT, SlotWait, type Arena } from '../block/arena.ts';
import type { Loan } from '../block/buffer-ref.ts';

/**
 * Memory of a request that somebody was given up on for: he may read or write it any time. It is nobody
 * else's until he has said that he is done, which may be never; meanwhile the arena has it no more.
 * Nothing of this happens while devices answer, so it may allocate.
 */
export function keepUntilFree(arena: Arena, slot: number, loan: Loan): void {
  loan.leave(() => {
    arena.release(slot);
  });
  arena.setAside(slot);
}

/** The requests of one connection that lost their memory half-way, and go on in other. */
export class LateMemory {
  private readonly arena: Arena;
  private readonly waits = new Set<SlotWait>();

  constructor(arena: Arena) {
    this.arena = arena;
  }

  get isWaiting(): boolean {
    return this.waits.size > 0;
  }

  /** Another slot in place of one that is lost; `granted` from the loop, or at once. `holdsNone`: the connection. */
  replace(lengthBytes: number, holdsNone: boolean, granted: (slot: number) => void): void {
    const { arena } = this;
    let slot = arena.allocateAhead(lengthBytes);
    if (slot === NO_SLOT && holdsNone) slot = arena.allocateSpare(lengthBytes);
    if (slot !== NO_SLOT) {
      granted(slot);
      return;
    }
    const wait = new SlotWait();
    wait.isAhead = true;
    wait.owner = {
      slotGranted: () => {
        this.waits.delete(wait);
        granted(wait.slot);
      },
    };
    this.waits.add(wait);
    arena.wait(wait, lengthBytes);
  }

  /** The connection holds nothing any more: a short one need not wait in the line. */
  spareOne(): void {
    const { arena } = this;
    for (const wait of this.waits) {
      if (!arena.canSpare(wait.lengthBytes) || !arena.cancel(wait)) continue;
      wait.slot = arena.allocateSpare(wait.lengthBytes);
      wait.complete();
      return;
    }
  }
}
