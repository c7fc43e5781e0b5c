// Tests `Arena`, the buddy allocator for request payloads, and its FIFO queue of waiting
// allocations. A slot is an allocation, identified by its byte offset. A quarantined slot belongs
// to a timed-out request whose device may still access the memory, so the slot might stay allocated
// forever.
import { Prng } from '../../../support/util/prng.ts';
import { Arena, NO_SLOT, SlotRequest } from '../../../../core/block/arena.ts';
import { createManualLoop, runUntilIdle } from '../../../support/fakes/manual-loop.ts';

const KIB = 1024;
const MIB = 1024 * KIB;

function createArena(bytes: number): Arena {
  return new Arena(new Uint8Array(bytes), createManualLoop());
}

describe('allocation', () => {
  it.each([
    [1, 4 * KIB],
    [4 * KIB, 4 * KIB],
    [4 * KIB + 1, 8 * KIB],
    [100 * KIB, 128 * KIB],
    [MIB, MIB],
  ])('rounds %d bytes up to an aligned slot of %d bytes', (requestedBytes, length) => {
    const arena = createArena(MIB);
    const slot = arena.allocate(requestedBytes);
    expect(arena.slotBytes(slot)).toBe(length);
    expect(slot % length).toBe(0);
    expect(arena.usedBytes).toBe(length);
    arena.release(slot);
    expect(arena.usedBytes).toBe(0);
  });

  it('throws for an impossible size, and returns NO_SLOT if the memory is in use', () => {
    const arena = createArena(MIB);
    expect(() => arena.allocate(MIB + 1)).toThrow('invalid allocation length');
    expect(() => arena.allocate(0)).toThrow('invalid allocation length');
    const small = arena.allocate(1);
    expect(arena.allocate(MIB)).toBe(NO_SLOT);
    arena.release(small);
    expect(arena.allocate(MIB)).toBe(0);
  });

  it('starts at offset 0 whenever the arena is empty', () => {
    const arena = createArena(MIB);
    for (const length of [4 * KIB, 4 * KIB, MIB, 8 * KIB, 8 * KIB]) {
      expect(arena.allocate(length)).toBe(0);
      expect(arena.slotBytes(0)).toEqual(length);
      expect(arena.usedBytes).toEqual(length);
      arena.release(0);
    }
    expect([1, 1, 8 * KIB].map((length) => arena.allocate(length))).toEqual([0, 4 * KIB, 8 * KIB]);
  });

  it('rejects a double release and an offset inside a slot', () => {
    const arena = createArena(MIB);
    const slot = arena.allocate(8 * KIB);
    expect(() => arena.release(slot + 4 * KIB)).toThrow('not a slot');
    arena.release(slot);
    expect(() => arena.release(slot)).toThrow('not a slot');
  });

  it('never overlaps slots, and merges released slots back into the whole arena', () => {
    const seed = 20261122;
    const prng = new Prng(seed);
    const arena = createArena(4 * MIB);
    const allocated = new Map<number, number>();
    for (let step = 0; step < 20_000; step += 1) {
      if (prng.ratio(allocated.size, 200)) {
        const slot = prng.pick([...allocated.keys()]);
        arena.release(slot);
        allocated.delete(slot);
        continue;
      }
      const slot = arena.allocate(2 ** prng.between(8, 19));
      if (slot !== NO_SLOT) allocated.set(slot, arena.slotBytes(slot));
      if (step % 500 === 0) expectDisjoint(allocated, seed);
    }
    for (const slot of allocated.keys()) arena.release(slot);
    expect(arena.allocate(4 * MIB)).toBe(0);
  });
});

/**
 * Asserts that the slots, given as offset and length, do not overlap and lie within a 4 MiB arena.
 * `seed` appears only in the failure message.
 */
function expectDisjoint(allocated: ReadonlyMap<number, number>, seed: number): void {
  let end = 0;
  for (const [slot, length] of [...allocated].sort(([a], [b]) => a - b)) {
    if (slot < end) throw new Error(`seed ${seed}: two slots overlap at ${slot}`);
    end = slot + length;
  }
  expect(end).toBeLessThanOrEqual(4 * MIB);
}

describe('the wait queue', () => {
  /** Queues an allocation, and appends itself to `granted` when the arena provides the slot. */
  class Waiter {
    readonly wait = new SlotRequest();
    slot = NO_SLOT;

    constructor(arena: Arena, lengthBytes: number, granted: Waiter[]) {
      this.wait.owner = {
        onSlotGranted: (wait) => {
          this.slot = wait.slot;
          granted.push(this);
        },
      };
      arena.wait(this.wait, lengthBytes);
    }
  }

  it('grants slots in FIFO order from the event loop, and lets no allocation overtake', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(MIB), loop);
    const granted: Waiter[] = [];
    const slots = [arena.allocate(512 * KIB), arena.allocate(512 * KIB)];
    const large = new Waiter(arena, MIB, granted);
    const small = new Waiter(arena, 4 * KIB, granted);
    expect(arena.waiters).toBe(2);

    arena.release(slots[0] ?? 0);
    // A small slot would fit now, but the large request came first.
    expect(arena.allocate(4 * KIB)).toBe(NO_SLOT);
    arena.release(slots[1] ?? 0);
    expect(granted).toEqual([]);
    runUntilIdle(loop);
    expect(granted).toEqual([large]);

    arena.release(large.slot);
    runUntilIdle(loop);
    expect(granted).toEqual([large, small]);
    expect(arena.waiters).toBe(0);
  });

  it('serves the next waiter when the first one cancels', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(MIB), loop);
    const granted: Waiter[] = [];
    arena.allocate(512 * KIB);
    const large = new Waiter(arena, MIB, granted);
    const small = new Waiter(arena, 4 * KIB, granted);
    expect(arena.cancel(large.wait)).toBe(true);
    // The small request already has its slot, although its callback has not run, so it cannot be
    // canceled.
    expect(arena.cancel(small.wait)).toBe(false);
    runUntilIdle(loop);
    expect(granted).toEqual([small]);
    expect(large.slot).toBe(NO_SLOT);
  });
});

describe('a quarantined slot', () => {
  /** Queues an allocation. The returned request has `queued` set until it receives its `slot`. */
  function enqueueWait(arena: Arena, bytes: number): SlotRequest {
    const wait = new SlotRequest();
    wait.owner = { onSlotGranted: () => undefined };
    arena.wait(wait, bytes);
    return wait;
  }

  it('is replaced ahead of the queue by a priority allocation, which may also wait for memory', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(64 * KIB), loop);
    const half = arena.allocate(32 * KIB);
    const quarter = arena.allocate(16 * KIB);
    const quarantined = arena.allocate(4 * KIB);
    // This waiter needs the memory of the slot `half`. The owner of `half` may be waiting for a
    // lock that the timed-out request holds. If the timed-out request had to queue behind this
    // waiter for a new slot, all three would deadlock.
    const big = enqueueWait(arena, 32 * KIB);
    arena.quarantine(quarantined);
    expect(arena.allocate(4 * KIB)).toBe(NO_SLOT);
    const first = arena.allocatePriority(4 * KIB);
    expect(first).not.toBe(NO_SLOT);
    const rest = arena.allocatePriority(8 * KIB);
    const second = new SlotRequest();
    second.hasPriority = true;
    second.owner = { onSlotGranted: () => undefined };
    arena.wait(second, 4 * KIB);
    runUntilIdle(loop);
    expect(big.queued).toBe(true);
    expect(second.queued).toBe(true);
    arena.release(first);
    runUntilIdle(loop);
    expect(big.queued).toBe(true);
    expect(second.queued).toBe(false);
    for (const slot of [half, quarter, rest, second.slot]) arena.release(slot);
    runUntilIdle(loop);
    expect(big.queued).toBe(false);
  });

  it('blocks only the waiters that need its memory, and not the waiters behind them', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(64 * KIB), loop);
    const quarantined = arena.allocate(4 * KIB);
    const wholeArena = enqueueWait(arena, 64 * KIB);
    const small = enqueueWait(arena, 4 * KIB);
    runUntilIdle(loop);
    // Nothing is quarantined yet, so all slots will be released eventually and strict FIFO order
    // applies.
    expect(wholeArena.queued).toBe(true);
    expect(small.queued).toBe(true);
    expect(arena.allocate(4 * KIB)).toBe(NO_SLOT);
    arena.quarantine(quarantined);
    runUntilIdle(loop);
    expect(wholeArena.queued).toBe(true);
    expect(small.queued).toBe(false);
    const next = arena.allocate(4 * KIB);
    expect(next).not.toBe(NO_SLOT);
    expect(arena.quarantinedBytes).toBe(4 * KIB);
    // One half of the arena has no quarantined slot, so a waiter for 32 KiB can succeed and does
    // block later allocations.
    arena.release(small.slot);
    arena.release(next);
    const half = arena.allocate(32 * KIB);
    expect(half).not.toBe(NO_SLOT);
    const other = enqueueWait(arena, 32 * KIB);
    expect(arena.allocate(4 * KIB)).toBe(NO_SLOT);
    arena.release(half);
    runUntilIdle(loop);
    expect(other.queued).toBe(false);
    // Once the quarantined slot is released, the waiter for the whole arena blocks the queue again.
    arena.release(quarantined);
    expect(arena.quarantinedBytes).toBe(0);
    expect(arena.allocate(4 * KIB)).toBe(NO_SLOT);
    arena.release(other.slot);
    runUntilIdle(loop);
    expect(wholeArena.queued).toBe(false);
    arena.release(wholeArena.slot);
    expect(arena.usedBytes).toBe(0);
  });
});
