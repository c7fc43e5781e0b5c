// Legs on file systems without room: a write that does not fit costs no leg, and no FLUSH.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror } from '../../support/fakes/mirror.ts';

const SECTORS = 256;
/** Of the file system: what it gives out at once. */
const BLOCK_SECTORS = 8;

/** A sparse file: a block that was never written needs room. What fits of a write that fails is written. */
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

/** `rooms`: blocks that each leg's file system has to give. */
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
    doubt: mirror.inconsistent.count,
    equal: legs.every(({ bytes }) => Buffer.from(bytes).equals(at(legs, 0).bytes)),
  });
  return { time, legs, mirror, submit, state };
}

const HEALTHY = { states: 'in-sync in-sync', doubt: 0, equal: true };

describe.each([
  ['a write', REQ_FLAG.NONE],
  ['a write with FUA', REQ_FLAG.FUA],
])('%s that finds no room on any leg', (_, flags) => {
  it('fails alone: no leg is out, and FLUSH goes on', () => {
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
  ])('leaves legs equal that had room for %i and %i blocks of it', (...capacities) => {
    const { submit, state } = createFixture(capacities);
    expect(submit(REQ_OP.WRITE, 2, 8, flags)).toBe(ERRNO.ENOSPC);
    expect(submit(REQ_OP.FLUSH)).toBe(ERRNO.OK);
    expect(state()).toEqual(HEALTHY);
  });
});

it('people are told for ten minutes that there was no room', () => {
  const { time, mirror, submit } = createFixture([2, 2]);
  expect([submit(REQ_OP.WRITE, 0, 2), getMirrorStatus(mirror).reason]).toEqual([0, null]);
  submit(REQ_OP.WRITE, 4, 1);
  // The next write needs none.
  expect(submit(REQ_OP.WRITE, 0, 2)).toBe(ERRNO.OK);
  const { state, reason } = getMirrorStatus(mirror);
  const expectedReason = { code: 'no-space' };
  expect([state, reason]).toEqual(['in-sync', expectedReason]);
  time.nowMs += 600_000;
  expect(getMirrorStatus(mirror).reason).toBeNull();
});

it('legs that differ after an unclean stop are made equal where only one has room', () => {
  const { legs, mirror, submit, state } = createFixture([2, 0], false);
  at(legs, 0).bytes.fill(9, 0, 2 * BLOCK_SECTORS * 512);
  mirror.start();
  expect(submit(REQ_OP.READ, 0, 1)).toBe(ERRNO.OK);
  expect(state()).toEqual(HEALTHY);
});

it('a leg that has no room for what another holds, and cannot read its own, is out: the other answers', () => {
  const { legs, mirror, submit, state } = createFixture([2, 0], false);
  at(legs, 0).bytes.fill(9, 0, 2 * BLOCK_SECTORS * 512);
  at(legs, 1).fault = ({ op, sector }) => {
    if (op === REQ_OP.WRITE) return ERRNO.ENOSPC;
    return op === REQ_OP.READ && sector < BLOCK_SECTORS ? ERRNO.EIO : ERRNO.OK;
  };
  mirror.start();
  expect(submit(REQ_OP.READ, 0, 1)).toBe(ERRNO.OK);
  expect(state()).toMatchObject({ states: 'in-sync failed', doubt: 0 });
});
