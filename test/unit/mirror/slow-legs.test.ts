// Tests a mirror with one slow or stalled leg. Reads move to the other leg after a second.
// While the mirror avoids a leg, it sends its own probe reads to find out when the leg has recovered.
// slow-warnings.test.ts tests the warnings.
//
// A stalled device holds back its bios until `release`.
import { ERRNO } from '../../../core/base/errno.ts';
import { IoOrigin } from '../../../core/block/buffer-ref.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { submitToMirror, createMirror, type RequestResult } from '../../support/fakes/mirror.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';

/**
 * Starts a mirror on in-memory legs with a manual clock. `read` submits a client read and returns a
 * live result, whose errno is -1 while the read is pending.
 */
function createFixture(options: Partial<MirrorOptions> = {}, names = ['a', 'b']) {
  const loop = createManualLoop();
  const clock = new ManualClock();
  const devices = names.map((name) => new MemoryDevice({ loop, sectors: 4096, name }));
  const events: MirrorEvent[] = [];
  const onEvent = (event: MirrorEvent): unknown => events.push(event);
  const mirror = createMirror(devices, {
    clock,
    onEvent,
    readPolicy: { kind: 'least-pending' },
    ...options,
  });
  mirror.start();
  runUntilIdle(loop);
  const origin = new IoOrigin();
  const read = (): RequestResult => submitToMirror(mirror, REQ_OP.READ, { issuer: origin });
  const advanceTime = (ms: number): void => {
    for (let i = 0; i < ms; i += 10) {
      clock.advance(10);
      runUntilIdle(loop);
    }
  };
  return { mirror, clock, a: at(devices, 0), b: at(devices, 1), read, advanceTime, events };
}

it('times out a read on a stalled leg early, and sends later reads to the other leg', () => {
  const { a, read, advanceTime, mirror } = createFixture();
  read();
  a.stall();
  const pending = read();
  advanceTime(900);
  expect(pending.errno).toBe(-1);
  advanceTime(200);
  // The stalled device may still write to the buffer, so the mirror cannot retry with that buffer.
  // The layer that submitted the read must retry with another one.
  expect(pending.errno).toBe(ERRNO.TIMED_OUT);
  expect([read().errno, read().errno]).toEqual([0, 0]);
  expect(mirror.legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect(mirror.legs[0]?.inFlight).toBeGreaterThan(0);
  a.release();
  advanceTime(20);
  expect(mirror.legs[0]?.inFlight).toBe(0);
});

it('stops treating a leg as slow after it completes several probe reads quickly', () => {
  const { a, read, advanceTime, mirror } = createFixture();
  a.stall();
  read();
  advanceTime(1100);
  expect(mirror.legs[0]?.latency.isSlow).toBe(true);
  a.release();
  for (let i = 0; i < 300; i += 1) {
    expect(read().errno).toBe(0);
    advanceTime(10);
  }
  expect(mirror.legs.map(({ latency }) => latency.isSlow)).toEqual([false, false]);
});

it('counts the failures of a hedged read and of a probe as read errors', () => {
  const { a, read, advanceTime, mirror } = createFixture();
  a.stall();
  read();
  advanceTime(1100);
  a.failStalled(ERRNO.EIO);
  advanceTime(10);
  expect(mirror.legs.map(({ health }) => health.errors.read)).toEqual([2, 0]);
});

it('prefers a slow leg to a stalled leg', () => {
  const { a, read, advanceTime, mirror } = createFixture();
  read();
  a.stall();
  at(mirror.legs, 1).latency.markSlow();
  const pending = read();
  advanceTime(1100);
  expect(pending.errno).toBe(ERRNO.TIMED_OUT);
  expect(read().errno).toBe(0);
});

it('keeps a read waiting if both legs are stalled', () => {
  const { a, b, read, advanceTime } = createFixture();
  a.stall();
  b.stall();
  const requests = [read(), read()];
  advanceTime(3000);
  // The first read was timed out because the other leg was not yet known to be stalled.
  expect(requests.map(({ errno }) => errno)).toEqual([ERRNO.TIMED_OUT, -1]);
  a.release();
  b.release();
  advanceTime(10);
  expect(at(requests, 1).errno).toBe(0);
});

it('shows a leg with a stalled write as slow, and keeps waiting for that leg', () => {
  const { mirror, a, advanceTime } = createFixture();
  submitToMirror(mirror, REQ_OP.WRITE);
  a.stall();
  const pending = submitToMirror(mirror, REQ_OP.WRITE);
  advanceTime(9000);
  expect(getMirrorStatus(mirror).legs[0]).toMatchObject({ state: 'in-sync', slow: true });
  expect(pending.errno).toBe(-1);
});

describe('a leg that is slow to make data durable', () => {
  /** The rest of each 4096-sector leg stands for its metadata. */
  const DATA_SECTORS = 4000;
  const isFlush = ({ op }: Bio): boolean => op === REQ_OP.FLUSH;
  const isFua = ({ flags }: Bio): boolean => (flags & REQ_FLAG.FUA) !== 0;

  /** Returns a fixture whose leg b takes `delay.ms` for the bios that `isDelayed` selects. */
  function createDelayedFixture(isDelayed: (bio: Bio) => boolean, ms: number) {
    const fixture = createFixture({
      sectors: DATA_SECTORS,
    });
    const { mirror, b, clock, advanceTime } = fixture;
    const delay = { ms };
    const submit = b.submit.bind(b);
    b.submit = (bio) => {
      if (isDelayed(bio) && delay.ms > 0) clock.after(delay.ms, () => submit(bio));
      else submit(bio);
    };
    const wait = (result: RequestResult): void => {
      while (result.errno === -1) advanceTime(10);
    };
    /** Repeats a write and a flush for the given time, as a database does. */
    const commitFor = (durationMs: number, flags: number = REQ_FLAG.NONE): void => {
      for (const endMs = clock.nowMs() + durationMs; clock.nowMs() < endMs;) {
        advanceTime(10);
        wait(submitToMirror(mirror, REQ_OP.WRITE, { flags }));
        wait(submitToMirror(mirror, REQ_OP.FLUSH));
      }
    };
    return { ...fixture, delay, commitFor };
  }

  const CASES = [
    ['flush', isFlush, REQ_FLAG.NONE],
    ['fua-write', isFua, REQ_FLAG.FUA],
  ] as const;

  it.each(CASES)('is shown as slow until a %s is fast again', (_, isDelayed, flags) => {
    const { commitFor, delay, mirror } = createDelayedFixture(isDelayed, 200);
    commitFor(6000, flags);
    expect(getMirrorStatus(mirror).legs[1]).toMatchObject({ state: 'in-sync', slow: true });
    delay.ms = 0;
    commitFor(1000, flags);
    expect(getMirrorStatus(mirror).legs[1]?.slow).toBe(false);
  });

  it('tolerates the flushes and FUA writes of a hard disk next to a tmpfs', () => {
    const { commitFor, mirror } = createDelayedFixture((bio) => isFlush(bio) || isFua(bio), 60);
    commitFor(20_000, REQ_FLAG.FUA);
    expect(getMirrorStatus(mirror).legs[1]?.slow).toBe(false);
  });

  it('tolerates long flushes that follow bursts of writes', () => {
    const { mirror, advanceTime } = createDelayedFixture(isFlush, 8000);
    for (let burst = 0; burst < 7; burst += 1) {
      for (let i = 0; i < 2000; i += 1) submitToMirror(mirror, REQ_OP.WRITE, { sector: i * 2 });
      advanceTime(10);
      const flush = submitToMirror(mirror, REQ_OP.FLUSH);
      while (flush.errno === -1) advanceTime(10);
    }
    expect(getMirrorStatus(mirror).legs[1]?.slow).toBe(false);
  });
});
