// Tests a mirror that has another mirror as a leg. When the lower mirror times out a read on one of
// its disks, that disk may still write to the upper mirror's buffer at any time. The upper mirror
// must not use the buffer until the read has completed (invariant D5).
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

/**
 * Builds the mirror `upper` on `lower` and disk c, and `lower` on disks x and y. `stateOfC` is the
 * initial state of c as a leg. Only `lower` is started. Both mirrors prefer their first leg, so
 * reads go to x, which is stalled. The first byte of each sector is its number. The returned
 * `timeOutX` advances the clock until `lower` ejects x.
 */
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
  // Shorten the timeout of the lower mirror, so that it expires before that of the upper mirror, even
  // if no client waits.
  for (const leg of lower.legs) leg.setTimeoutMs(1000);
  const { limits } = lower;
  const lowerDevice = {
    name: 'lower',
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

it('does not let a late read in the lower mirror corrupt the data that a resync writes', () => {
  const { loop, x, y, c, upper, timeOutX } = createFixture('resyncing');
  c.bytes.fill(0);
  upper.start();
  runUntilIdle(loop);
  c.stall();
  timeOutX();
  // Complete the first resync writes, so that the next ones are in flight to c when x finally
  // responds.
  c.release(c.stalledCount);
  runUntilIdle(loop);
  expect(c.stalledCount).toBeGreaterThan(0);
  x.release();
  c.release();
  runUntilIdle(loop);
  expect(upper.legs[1]?.state).toBe('in-sync');
  expect(Buffer.from(c.bytes).equals(y.bytes)).toBe(true);
});

it('does not complete a client read successfully while a late read can still overwrite its buffer', () => {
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
  // The buffer is pinned, which means that a device may still write to it. The owner of the buffer
  // is expected to retry with another buffer.
  expect(errno).toBe(ERRNO.TIMED_OUT);
  expect(bio.bufferRef.isPinned).toBe(true);
  expect(upper.legs[0]?.state).toBe('in-sync');
  x.release();
  runUntilIdle(loop);
  expect(bio.bufferRef.isPinned).toBe(false);
});
