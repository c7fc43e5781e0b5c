// Tests a mirror with one slow or stalled leg. Reads move to the other leg within milliseconds,
// and the optional `slowLeg` policy ejects the leg. While the mirror
// avoids a leg, it sends its own probe reads to find out when the leg has recovered.
// slow-warnings.test.ts tests the warnings.
//
// A stalled device holds back its bios until `release`. The policy `{ times, ms }` ejects a leg
// whose latency has been at least `times` times that of the fastest leg for `ms` milliseconds.
import { ERRNO } from '../../../core/base/errno.ts';
import { IoOrigin } from '../../../core/block/buffer-ref.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { runTaskNow } from '../../../core/block/task.ts';
import { readSectors } from '../../../core/mirror/format/read.ts';
import { writeRange } from '../../../core/mirror/format/write.ts';
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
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
  advanceTime(10);
  expect(pending.errno).toBe(-1);
  advanceTime(20);
  // The stalled device may still write to the buffer, so the mirror cannot retry with that buffer.
  // The layer that submitted the read must retry with another one.
  expect(pending.errno).toBe(ERRNO.ETIMEDOUT);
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
  advanceTime(30);
  a.release();
  for (let i = 0; i < 300; i += 1) {
    expect(read().errno).toBe(0);
    advanceTime(10);
  }
  expect(mirror.legs.map(({ latency }) => latency.isSlow)).toEqual([false, false]);
});

it('counts the failure of a probe read as a read error', () => {
  const { a, read, advanceTime, mirror } = createFixture();
  a.stall();
  read();
  advanceTime(1100);
  a.failStalled(ERRNO.EIO);
  advanceTime(10);
  expect(mirror.legs.map(({ health }) => health.errors.read)).toEqual([1, 0]);
});

it('prefers a slow leg to a stalled leg', () => {
  const { a, read, advanceTime, mirror } = createFixture();
  read();
  a.stall();
  at(mirror.legs, 1).latency.markSlow();
  const pending = read();
  advanceTime(30);
  expect(pending.errno).toBe(ERRNO.ETIMEDOUT);
  expect(read().errno).toBe(0);
});

it('keeps a read waiting if both legs are stalled', () => {
  const { a, b, read, advanceTime } = createFixture();
  a.stall();
  b.stall();
  const requests = [read(), read()];
  advanceTime(500);
  // The first read was timed out because the other leg was not yet known to be stalled.
  expect(requests.map(({ errno }) => errno)).toEqual([ERRNO.ETIMEDOUT, -1]);
  a.release();
  b.release();
  advanceTime(10);
  expect(at(requests, 1).errno).toBe(0);
});

describe('with a policy that ejects slow legs', () => {
  const write = (mirror: MirrorDevice): RequestResult => submitToMirror(mirror, REQ_OP.WRITE);

  it('ejects a stalled leg after the configured time, and shows it as slow until it responds', () => {
    const { mirror, a, advanceTime } = createFixture({ slowLeg: { times: 10, ms: 3000 } });
    write(mirror);
    a.stall();
    const pending = write(mirror);
    advanceTime(3000);
    expect(mirror.legs[0]?.state).toBe('in-sync');
    expect(pending.errno).toBe(-1);
    advanceTime(2000);
    expect(pending.errno).toBe(0);
    const [ejected] = getMirrorStatus(mirror).legs;
    expect(ejected).toMatchObject({ state: 'failed', slow: true, outOfSyncBytes: 32_768 });
    expect(ejected?.reason).toMatchObject({ code: 'ejected-as-slow', fasterLeg: 'b' });
    a.release();
    advanceTime(5000);
    expect(getMirrorStatus(mirror).legs[0]).toMatchObject({ state: 'failed', slow: false });
  });

  it('stops waiting for a write that stalls on a leg just before the leg is ejected', () => {
    const { mirror, a, advanceTime } = createFixture({ slowLeg: { times: 10, ms: 1000 } });
    // The slow writes cause the ejection, at a time when the last write has not stalled yet.
    for (let i = 0; i < 4; i += 1) {
      a.stall();
      write(mirror);
      advanceTime(250);
      a.release();
      runUntilIdle(mirror.loop);
    }
    a.stall();
    const pending = write(mirror);
    advanceTime(600);
    expect([mirror.legs[0]?.state, pending.errno]).toEqual(['failed', -1]);
    advanceTime(1000);
    expect(pending.errno).toBe(0);
  });

  it('ejects the leg that has stopped responding, not a leg that was slower before', () => {
    const { mirror, a, b, advanceTime } = createFixture({ slowLeg: { times: 4, ms: 1000 } });
    a.stall();
    write(mirror);
    advanceTime(300);
    a.release();
    advanceTime(10);
    write(mirror);
    advanceTime(200);
    b.stall();
    const pending = write(mirror);
    advanceTime(4000);
    expect(mirror.legs.map(({ state }) => state)).toEqual(['in-sync', 'failed']);
    expect(pending.errno).toBe(0);
  });

  /** Reads one sector of the device as the mirror itself does, for example to load checksums. */
  function readMetadata(mirror: MirrorDevice, device: MemoryDevice): { isDone: boolean } {
    const result = { isDone: false };
    runTaskNow(readSectors(mirror.ioClient, device, 0, 1), () => {
      result.isDone = true;
    });
    runUntilIdle(mirror.loop);
    return result;
  }

  it("ejects a leg that stalls on one of the mirror's own reads", () => {
    const { mirror, a, advanceTime } = createFixture({ slowLeg: { times: 10, ms: 1000 } });
    a.stall();
    const read = readMetadata(mirror, a);
    advanceTime(3000);
    expect([mirror.legs[0]?.state, read.isDone]).toEqual(['failed', true]);
  });

  it('keeps a leg that had one slow read while clients only write', () => {
    const { mirror, a, b, advanceTime } = createFixture({ slowLeg: { times: 10, ms: 3000 } });
    readMetadata(mirror, b);
    a.stall();
    readMetadata(mirror, a);
    advanceTime(500);
    a.release();
    for (let i = 0; i < 1000; i += 1) {
      advanceTime(10);
      write(mirror);
    }
    expect(getMirrorStatus(mirror).legs[0]).toMatchObject({ state: 'in-sync', slow: false });
  });

  it('clears the slow flag when the device of an ejected leg is detached, so that it can be re-added', () => {
    const { mirror, a, advanceTime } = createFixture({ slowLeg: { times: 10, ms: 3000 } });
    write(mirror);
    a.stall();
    write(mirror);
    advanceTime(5000);
    expect(getMirrorStatus(mirror).legs[0]).toMatchObject({ state: 'failed', slow: true });
    a.release();
    advanceTime(10);
    expect(getMirrorStatus(mirror).legs[0]?.slow).toBe(true);
    at(mirror.legs, 0).detachDevice();
    expect(getMirrorStatus(mirror).legs[0]).toMatchObject({ state: 'failed', slow: false });
  });

  it('keeps a stalled leg while another leg has failed', () => {
    const { mirror, a, b, advanceTime } = createFixture({ slowLeg: { times: 10, ms: 1000 } }, [
      'a',
      'b',
      'c',
    ]);
    write(mirror);
    failLeg(mirror, at(mirror.legs, 1), () => undefined);
    expect(b.name).toBe('b');
    a.stall();
    const pending = write(mirror);
    advanceTime(9000);
    expect(mirror.legs[0]?.state).toBe('in-sync');
    expect(pending.errno).toBe(-1);
  });
});

describe('a leg that is slow to make data durable', () => {
  /** The rest of each 4096-sector leg stands for its metadata. */
  const DATA_SECTORS = 4000;
  const isFlush = ({ op }: Bio): boolean => op === REQ_OP.FLUSH;
  const isFua = ({ flags }: Bio): boolean => (flags & REQ_FLAG.FUA) !== 0;

  /** Returns a fixture whose leg b takes `delay.ms` for the bios that `isDelayed` selects. */
  function createDelayedFixture(isDelayed: (bio: Bio) => boolean, ms: number, ejects = false) {
    const fixture = createFixture({
      sectors: DATA_SECTORS,
      ...(ejects && { slowLeg: { times: 10, ms: 3000 } }),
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

  it.each(CASES)('stays ejected until a %s is fast again', (operation, isDelayed, flags) => {
    const { commitFor, delay, mirror, b, advanceTime } = createDelayedFixture(isDelayed, 200, true);
    commitFor(6000, flags);
    b.bytes.forEach((_, i) => (b.bytes[i] = i % 251));
    const before = Buffer.from(b.bytes);
    advanceTime(20_000);
    expect(getMirrorStatus(mirror).legs[1]).toMatchObject({
      slow: true,
      reason: { code: 'ejected-as-slow', operation },
    });
    delay.ms = 0;
    advanceTime(5000);
    expect(getMirrorStatus(mirror).legs[1]).toMatchObject({ state: 'failed', slow: false });
    expect(before.equals(b.bytes)).toBe(true);
  });

  it('stays ejected while its metadata writes are slow', () => {
    const isMetadata = (bio: Bio): boolean => isFua(bio) && bio.sector >= DATA_SECTORS;
    const { mirror, a, b, advanceTime } = createDelayedFixture(isMetadata, 200, true);
    for (let i = 0; i < 100 && at(mirror.legs, 1).isActive; i += 1) {
      for (const device of [a, b])
        runTaskNow(
          writeRange(mirror.ioClient, device, DATA_SECTORS, new Uint8Array(512)),
          () => undefined,
        );
      runUntilIdle(mirror.loop);
      advanceTime(200);
    }
    advanceTime(10_000);
    expect(getMirrorStatus(mirror).legs[1]).toMatchObject({
      slow: true,
      reason: { code: 'ejected-as-slow', operation: 'metadata-write' },
    });
  });

  it('tolerates the flushes and FUA writes of a hard disk next to a tmpfs', () => {
    const { commitFor, events } = createDelayedFixture(
      (bio) => isFlush(bio) || isFua(bio),
      60,
      true,
    );
    commitFor(20_000, REQ_FLAG.FUA);
    expect(events).toEqual([]);
  });

  it('tolerates long flushes that follow bursts of writes', () => {
    const { mirror, advanceTime, events } = createDelayedFixture(isFlush, 8000, true);
    for (let burst = 0; burst < 7; burst += 1) {
      for (let i = 0; i < 2000; i += 1) submitToMirror(mirror, REQ_OP.WRITE, { sector: i * 2 });
      advanceTime(10);
      const flush = submitToMirror(mirror, REQ_OP.FLUSH);
      while (flush.errno === -1) advanceTime(10);
    }
    expect(events).toEqual([]);
  });

  it('tolerates a short series of slow flushes that only reads follow', () => {
    const { commitFor, read, advanceTime, events } = createDelayedFixture(isFlush, 200, true);
    commitFor(1800);
    for (let i = 0; i < 2000; i += 1) {
      read();
      advanceTime(10);
    }
    expect(events).toEqual([]);
  });
});
