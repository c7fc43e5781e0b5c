// The buddy allocator and its line of waiters.
import { Prng } from '../../../../core/base/prng.ts';
import { Arena, NO_SLOT, SlotRequest } from '../../../../core/block/arena.ts';
import { createManualLoop, runUntilIdle } from '../../../support/fakes/manual-loop.ts';

const KIB = 1024;
const MIB = 1024 * KIB;

function createArena(bytes: number): Arena {
  return new Arena(new Uint8Array(bytes), createManualLoop());
}

describe('slots', () => {
  it.each([
    [1, 4 * KIB],
    [4 * KIB, 4 * KIB],
    [4 * KIB + 1, 8 * KIB],
    [100 * KIB, 128 * KIB],
    [MIB, MIB],
  ])('of %d bytes have %d, and are aligned to that', (requestedBytes, length) => {
    const arena = createArena(MIB);
    const slot = arena.allocate(requestedBytes);
    expect(arena.slotBytes(slot)).toBe(length);
    expect(slot % length).toBe(0);
    expect(arena.usedBytes).toBe(length);
    arena.release(slot);
    expect(arena.usedBytes).toBe(0);
  });

  it('are refused when they could never be, and NO_SLOT when they cannot be now', () => {
    const arena = createArena(MIB);
    expect(() => arena.allocate(MIB + 1)).toThrow('invalid allocation length');
    expect(() => arena.allocate(0)).toThrow('invalid allocation length');
    const small = arena.allocate(1);
    expect(arena.allocate(MIB)).toBe(NO_SLOT);
    arena.release(small);
    expect(arena.allocate(MIB)).toBe(0);
  });

  it('of an empty arena begin at its start, whatever was there before', () => {
    const arena = createArena(MIB);
    for (const length of [4 * KIB, 4 * KIB, MIB, 8 * KIB, 8 * KIB]) {
      expect(arena.allocate(length)).toBe(0);
      expect([arena.slotBytes(0), arena.usedBytes]).toEqual([length, length]);
      arena.release(0);
    }
    expect([1, 1, 8 * KIB].map((length) => arena.allocate(length))).toEqual([0, 4 * KIB, 8 * KIB]);
  });

  it('are given back once, and only by their start', () => {
    const arena = createArena(MIB);
    const slot = arena.allocate(8 * KIB);
    expect(() => arena.release(slot + 4 * KIB)).toThrow('not a slot');
    arena.release(slot);
    expect(() => arena.release(slot)).toThrow('not a slot');
  });

  it('never overlap, and join again to the whole arena', () => {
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

function expectDisjoint(allocated: ReadonlyMap<number, number>, seed: number): void {
  let end = 0;
  for (const [slot, length] of [...allocated].sort(([a], [b]) => a - b)) {
    if (slot < end) throw new Error(`seed ${seed}: two slots overlap at ${slot}`);
    end = slot + length;
  }
  expect(end).toBeLessThanOrEqual(4 * MIB);
}

describe('the line', () => {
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

  it('is served in order, from the loop, and nobody passes it', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(MIB), loop);
    const granted: Waiter[] = [];
    const slots = [arena.allocate(512 * KIB), arena.allocate(512 * KIB)];
    const large = new Waiter(arena, MIB, granted);
    const small = new Waiter(arena, 4 * KIB, granted);
    expect(arena.waiters).toBe(2);

    arena.release(slots[0] ?? 0);
    // There is room for the small one now, but the large one was first.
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

  it('may be left, which lets those behind go on', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(MIB), loop);
    const granted: Waiter[] = [];
    arena.allocate(512 * KIB);
    const large = new Waiter(arena, MIB, granted);
    const small = new Waiter(arena, 4 * KIB, granted);
    expect(arena.cancel(large.wait)).toBe(true);
    // Granted but not told yet: too late.
    expect(arena.cancel(small.wait)).toBe(false);
    runUntilIdle(loop);
    expect(granted).toEqual([small]);
    expect(large.slot).toBe(NO_SLOT);
  });
});

describe('memory set aside', () => {
  /** A wait in the line, and where its slot is when it has one. */
  function enqueueWait(arena: Arena, bytes: number): SlotRequest {
    const wait = new SlotRequest();
    wait.owner = { onSlotGranted: () => undefined };
    arena.wait(wait, bytes);
    return wait;
  }

  it('is replaced before all turns: who lost it may hold what others with memory wait for', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(64 * KIB), loop);
    const half = arena.allocate(32 * KIB);
    const quarter = arena.allocate(16 * KIB);
    const quarantined = arena.allocate(4 * KIB);
    // The half will come back, but not before who lost his 4 KiB has others.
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
    expect([big.queued, second.queued]).toEqual([true, true]);
    arena.release(first);
    runUntilIdle(loop);
    expect([big.queued, second.queued]).toEqual([true, false]);
    for (const slot of [half, quarter, rest, second.slot]) arena.release(slot);
    runUntilIdle(loop);
    expect(big.queued).toBe(false);
  });

  it('bars who needs it, and nobody behind him', () => {
    const loop = createManualLoop();
    const arena = new Arena(new Uint8Array(64 * KIB), loop);
    const quarantined = arena.allocate(4 * KIB);
    const wholeArena = enqueueWait(arena, 64 * KIB);
    const small = enqueueWait(arena, 4 * KIB);
    runUntilIdle(loop);
    // What is under way ends, so the line is strict.
    expect([wholeArena.queued, small.queued]).toEqual([true, true]);
    expect(arena.allocate(4 * KIB)).toBe(NO_SLOT);
    arena.quarantine(quarantined);
    runUntilIdle(loop);
    expect([wholeArena.queued, small.queued]).toEqual([true, false]);
    const next = arena.allocate(4 * KIB);
    expect(next).not.toBe(NO_SLOT);
    expect(arena.quarantinedBytes).toBe(4 * KIB);
    // A half is free of it: that is only a matter of time.
    arena.release(small.slot);
    arena.release(next);
    const half = arena.allocate(32 * KIB);
    expect(half).not.toBe(NO_SLOT);
    const other = enqueueWait(arena, 32 * KIB);
    expect(arena.allocate(4 * KIB)).toBe(NO_SLOT);
    arena.release(half);
    runUntilIdle(loop);
    expect(other.queued).toBe(false);
    // It is back: who kept his place is first again.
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
