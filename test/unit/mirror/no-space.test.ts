// Tests a mirror whose legs are sparse files on full filesystems. A write that fails with ENOSPC on
// all legs must not eject a leg, make later flushes fail, or leave the legs different.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { ZeroQuery } from '../../../core/block/extent.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror } from '../../support/fakes/mirror.ts';

const SECTORS = 256;
/** The allocation unit of the simulated filesystem. */
const BLOCK_SECTORS = 8;

/**
 * Makes `device` behave like a sparse file that can allocate at most `capacityBlocks` blocks. A
 * write that runs out of space stores the blocks that fit and fails with ENOSPC. WRITE_ZEROES frees
 * blocks.
 */
function makeSparse(device: MemoryDevice, capacityBlocks: number): void {
  const allocated = new Set<number>();
  device.fault = ({ op, sector, sectors, vecs }: Bio): number => {
    const blocks = Array.from(
      { length: sectors / BLOCK_SECTORS },
      (_, i) => sector / BLOCK_SECTORS + i,
    );
    if (op === REQ_OP.WRITE_ZEROES) for (const block of blocks) allocated.delete(block);
    if (op !== REQ_OP.WRITE) return ERRNO.OK;
    for (const [i, block] of blocks.entries()) {
      if (!allocated.has(block) && allocated.size >= capacityBlocks) return ERRNO.ENOSPC;
      allocated.add(block);
      const fill = at(vecs, 0).page[at(vecs, 0).offset + i * BLOCK_SECTORS * 512] ?? 0;
      device.bytes.fill(fill, block * BLOCK_SECTORS * 512, (block + 1) * BLOCK_SECTORS * 512);
    }
    return ERRNO.OK;
  };
}

/**
 * Creates a mirror, without starting it, with one leg per entry of `capacities`. The entry gives
 * the free blocks of that leg's filesystem. `isClean` false simulates a start after a crash.
 *
 * The returned `submit` takes a first block and a block count, and returns the errno. `state`
 * returns the leg states, the number of regions in which the legs may differ, and whether all legs
 * hold the same bytes. Setting `time.nowMs` moves the clock, but no timer ever fires.
 */
function createFixture(capacities: readonly number[], isClean = true) {
  const loop = createManualLoop();
  const legs = capacities.map((capacityBlocks, i) => {
    const device = new MemoryDevice({ loop, sectors: SECTORS, name: `leg${String(i)}` });
    makeSparse(device, capacityBlocks);
    return device;
  });
  const time = { nowMs: 0 };
  const clock = { nowMs: () => time.nowMs, after: () => ({ cancel: () => undefined }) };
  const mirror = createMirror(legs, { clock, isClean, readPolicy: { kind: 'prefer', leg: 0 } });
  const submit = (op: ReqOp, block = 0, blocks = 0, flags: number = REQ_FLAG.NONE): number => {
    const bytes = new Uint8Array(blocks * BLOCK_SECTORS * 512).fill(block + 1);
    return submitToMirror(mirror, op, { sector: block * BLOCK_SECTORS, bytes, flags }).errno;
  };
  const state = () => ({
    states: mirror.legs.map(({ state }) => state).join(' '),
    inconsistentRegions: mirror.regionStates.inconsistent.count,
    equal: legs.every(({ bytes }) => Buffer.from(bytes).equals(at(legs, 0).bytes)),
  });
  return { time, legs, mirror, submit, state };
}

const HEALTHY = { states: 'in-sync in-sync', inconsistentRegions: 0, equal: true };

describe.each([
  ['a write', REQ_FLAG.NONE],
  ['a FUA write', REQ_FLAG.FUA],
])('%s that runs out of space on all legs', (_, flags) => {
  it('fails without ejecting a leg or making later flushes fail', () => {
    const { submit, state } = createFixture([2, 2]);
    expect(submit(REQ_OP.WRITE, 0, 2)).toBe(ERRNO.OK);
    expect(submit(REQ_OP.WRITE, 4, 1, flags)).toBe(ERRNO.ENOSPC);
    expect([submit(REQ_OP.FLUSH), submit(REQ_OP.FLUSH)]).toEqual([ERRNO.OK, ERRNO.OK]);
    expect(submit(REQ_OP.WRITE, 0, 2, flags)).toBe(ERRNO.OK);
    expect(state()).toEqual(HEALTHY);
  });

  it.each([
    [5, 3],
    [3, 5],
  ])('leaves the legs identical if they had space for %i and %i of its blocks', (...capacities) => {
    const { submit, state } = createFixture(capacities);
    expect(submit(REQ_OP.WRITE, 2, 8, flags)).toBe(ERRNO.ENOSPC);
    expect(submit(REQ_OP.FLUSH)).toBe(ERRNO.OK);
    expect(state()).toEqual(HEALTHY);
  });
});

it('shows a no-space warning in the status for ten minutes', () => {
  const { time, mirror, submit } = createFixture([2, 2]);
  expect(submit(REQ_OP.WRITE, 0, 2)).toBe(0);
  expect(getMirrorStatus(mirror).reason).toBeNull();
  submit(REQ_OP.WRITE, 4, 1);
  // This write succeeds because its blocks are already allocated, but the warning must stay.
  expect(submit(REQ_OP.WRITE, 0, 2)).toBe(ERRNO.OK);
  const { state, reason } = getMirrorStatus(mirror);
  const expectedReason = { code: 'no-space' };
  expect(state).toBe('in-sync');
  expect(reason).toEqual(expectedReason);
  time.nowMs += 600_000;
  expect(getMirrorStatus(mirror).reason).toBeNull();
});

it('makes the legs identical after a crash even if one leg has no free space', () => {
  const { legs, mirror, submit, state } = createFixture([2, 0], false);
  at(legs, 0).bytes.fill(9, 0, 2 * BLOCK_SECTORS * 512);
  mirror.start();
  expect(submit(REQ_OP.READ, 0, 1)).toBe(ERRNO.OK);
  expect(state()).toEqual(HEALTHY);
});

it('makes the legs identical after a crash if a remote leg fills up while its hole is repaired', () => {
  const { legs, mirror, submit, state } = createFixture([8, 1], false);
  const remote = at(legs, 1);
  const queryZeroes = (query: ZeroQuery): void => {
    query.count = 0;
    if (!remote.bytes.includes(9)) query.add(query.sector, query.sector + query.sectors);
    remote.loop.defer(query);
  };
  Object.assign(remote, { queryZeroes });
  at(legs, 0).bytes.fill(9, 0, 2 * BLOCK_SECTORS * 512);
  mirror.start();
  expect(submit(REQ_OP.READ, 0, 1)).toBe(ERRNO.OK);
  expect(state()).toEqual(HEALTHY);
});

it('ejects a full leg that can neither read a region nor store its repair, and reads from the other', () => {
  const { legs, mirror, submit, state } = createFixture([2, 0], false);
  at(legs, 0).bytes.fill(9, 0, 2 * BLOCK_SECTORS * 512);
  at(legs, 1).fault = ({ op, sector }) => {
    if (op === REQ_OP.WRITE) return ERRNO.ENOSPC;
    return op === REQ_OP.READ && sector < BLOCK_SECTORS ? ERRNO.EIO : ERRNO.OK;
  };
  mirror.start();
  expect(submit(REQ_OP.READ, 0, 1)).toBe(ERRNO.OK);
  expect(state()).toMatchObject({ states: 'in-sync failed', inconsistentRegions: 0 });
});
