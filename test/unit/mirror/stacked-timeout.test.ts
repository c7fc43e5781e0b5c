// A mirror whose leg is another mirror: a disk below that one is given up on, and still has memory of the upper one.
import { ERRNO } from '../../../core/base/errno.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { IoOrigin, BufferRef } from '../../../core/block/buffer-ref.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { makeLegOptions, createMirror } from '../../support/fakes/mirror.ts';

const SECTORS = 256;

/** `upper` stands on `lower` and c, `lower` on x and y; x is the first to be read. */
function createFixture(stateOfC: LegState) {
  const loop = createManualLoop();
  const clock = new ManualClock();
  const [x, y, c] = ['x', 'y', 'c'].map(
    (name) => new MemoryDevice({ loop, sectors: SECTORS, name }),
  ) as [MemoryDevice, MemoryDevice, MemoryDevice];
  for (const { bytes } of [x, y, c]) for (let i = 0; i < SECTORS; i += 1) bytes[i * 512] = i;
  const mirror = (devices: readonly BlockDevice[], secondState: LegState): MirrorDevice => {
    const legs = makeLegOptions(devices, ['in-sync', secondState]);
    return createMirror(devices, { clock, legs, readPolicy: { kind: 'prefer', leg: 0 } });
  };
  const lower = mirror([x, y], 'in-sync');
  // The upper set is not to be the first to lose patience.
  for (const leg of lower.legs) leg.timeoutMs = 10_000;
  const { limits } = lower;
  const lowerDevice = {
    name: 'dm:lower',
    loop,
    sectors: SECTORS,
    limits,
    submit: lower.map.bind(lower),
  };
  const upper = mirror([lowerDevice, c], stateOfC);
  const timeOutX = (): void => {
    for (let i = 0; i < 40 && lower.legs[0]?.state === 'in-sync'; i += 1) {
      clock.advance(1000);
      runUntilIdle(loop);
    }
    expect(lower.legs[0]?.state).toBe('failed');
  };
  lower.start();
  runUntilIdle(loop);
  x.stall();
  return { loop, x, y, c, upper, timeOutX };
}

it('what a copy writes is not what a late read below brings', () => {
  const { loop, x, y, c, upper, timeOutX } = createFixture('resyncing');
  c.bytes.fill(0);
  upper.start();
  runUntilIdle(loop);
  c.stall();
  timeOutX();
  // The first pieces have been written, and the next are on their way to c, when x answers.
  c.release(c.stalledCount);
  runUntilIdle(loop);
  expect(c.stalledCount).toBeGreaterThan(0);
  x.release();
  c.release();
  runUntilIdle(loop);
  expect(upper.legs[1]?.state).toBe('in-sync');
  expect(Buffer.from(c.bytes).equals(y.bytes)).toBe(true);
});

it('a client is not answered from memory that a late read below may still write to', () => {
  const { loop, x, upper, timeOutX } = createFixture('in-sync');
  upper.start();
  const bio = new Bio();
  let errno = -1;
  bio.op = REQ_OP.READ;
  bio.sectors = 1;
  bio.bufferRef = new BufferRef(new IoOrigin());
  bio.setBuffer(new Uint8Array(512), 0, 512);
  bio.owner = { endIo: () => (errno = bio.error) };
  upper.map(bio);
  runUntilIdle(loop);
  timeOutX();
  // Who owns the memory sees that it is lent, and asks again with other memory.
  expect([errno, bio.bufferRef.isPinned]).toEqual([ERRNO.ETIMEDOUT, true]);
  expect(upper.legs[0]?.state).toBe('in-sync');
  x.release();
  runUntilIdle(loop);
  expect(bio.bufferRef.isPinned).toBe(false);
});
