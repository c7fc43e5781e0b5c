import { closeSync, mkdtempSync, openSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { createBucketProbe } from '../../../../daemon/engine/uring/bucket-probe.ts';
import { IoUring } from '../../../../daemon/engine/uring/ring.ts';
import { needs } from '../../../support/capabilities.ts';
import { SerializedFile, WriteTurns } from '../../../../daemon/engine/uring/write-turns.ts';
import { ManualClock } from '../../../support/fakes/manual-clock.ts';

/** Submits writes whose names start with the letter of their filesystem, and records their starts. */
function createTurns(bucketsDiffer = false) {
  const clock = new ManualClock();
  const turns = new WriteTurns(clock, (_a, _b, done) => done(bucketsDiffer));
  const files = {
    a: new SerializedFile(0, 'a'),
    b: new SerializedFile(1, 'b'),
    c: new SerializedFile(2, 'c'),
  };
  const finish = (name: keyof typeof files): void => turns.finish(files[name]);
  const started: string[] = [];
  const submit = (...names: readonly string[]): void => {
    for (const name of names) {
      turns.submit({
        file: files[name.charAt(0) as keyof typeof files],
        startInRing: () => started.push(`${name} ring`),
        startOnPool: () => started.push(`${name} pool`),
      });
    }
  };
  return { clock, finish, submit, takeStarted: () => started.splice(0) };
}

it('lets the filesystems use the ring one at a time, in order of arrival', () => {
  const { finish, submit, takeStarted } = createTurns();
  submit('a1', 'a2', 'b1', 'a3', 'b2');
  finish('a');
  expect(takeStarted()).toEqual(['a1 ring', 'a2 ring']);
  finish('a');
  expect(takeStarted()).toEqual(['b1 ring', 'b2 ring']);
  finish('b');
  finish('b');
  expect(takeStarted()).toEqual(['a3 ring']);
});

it('sends the other filesystems to the pool until an overdue turn has ended', () => {
  const { clock, finish, submit, takeStarted } = createTurns();
  submit('a1', 'b1', 'a2');
  clock.advance(10);
  submit('c1', 'a3');
  expect(takeStarted()).toEqual(['a1 ring', 'b1 pool', 'c1 pool']);
  finish('a');
  submit('b2');
  expect(takeStarted()).toEqual(['a2 ring', 'a3 ring']);
});

describe('files in different buckets', () => {
  function startBoth() {
    const turns = createTurns(true);
    turns.submit('a1', 'b1');
    turns.finish('a');
    turns.submit('a2', 'b2');
    return turns;
  }

  it('are written in parallel after their first turns', () => {
    expect(startBoth().takeStarted()).toEqual(['a1 ring', 'b1 ring', 'a2 ring', 'b2 ring']);
  });

  it('do not wait for each other when one hangs and a third file ends the turn', () => {
    const { clock, finish, submit, takeStarted } = startBoth();
    takeStarted();
    submit('c1', 'a3', 'b3');
    clock.advance(20);
    finish('a');
    expect(takeStarted()).toEqual(['c1 pool', 'a3 pool']);
  });
});

/**
 * A ring whose writes to a tmpfs are hashed on every kernel. Newer kernels do not hash a write with
 * IOSQE_ASYNC. Without that flag, a write still goes to a worker, because tmpfs has no nonblocking writes.
 */
class HashingRing extends IoUring {
  asyncRequests = 0;

  override setAsync(): void {
    this.asyncRequests += 1;
  }
}

describe('the bucket probe', () => {
  needs('io_uring');
  let dir: string;
  beforeAll(() => {
    dir = mkdtempSync('/dev/shm/dmiod-test-');
  });
  afterAll(() => rmSync(dir, { recursive: true }));

  it('tells files apart, but never two descriptors of one file', () => {
    const ring = new HashingRing();
    const probe = (nameA: string, nameB: string): boolean => {
      const fds = [openSync(join(dir, nameA), 'w'), openSync(join(dir, nameB), 'w')] as const;
      let result = false;
      createBucketProbe(ring)(...fds, (differ) => (result = differ));
      // The probe must take the same way through the kernel as the writes to a leg (disk-op.ts).
      expect(ring.asyncRequests).toBe(ring.inFlight);
      ring.asyncRequests = 0;
      for (; ring.inFlight > 0; ring.reap()) ring.enter(1);
      for (const fd of fds) closeSync(fd);
      return result;
    };
    const names = Array.from({ length: 500 }, (_, i) => String(i));
    expect(names.some((name) => probe(name, name))).toBe(false);
    expect(names.some((name) => probe(name, 'other'))).toBe(true);
    ring.close();
  });
});
