// Tests which data takes space in the snapshot store, and how the store gets and returns space.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { CreateRequest } from '../../../core/snapshot/checkpoints.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { computeLayout } from '../../../core/snapshot/layout.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { NullDevice } from '../../support/fakes/null-device.ts';
import {
  CHUNK_BYTES,
  CHUNK_SECTORS,
  makeId,
  makeOptions,
  runOperation,
  SnapshotFixture,
  unwrap,
} from '../../support/fakes/snapshot-layer.ts';
import { sendBio } from '../../support/util/submit-bio.ts';

const repeat = (value: number, count: number): number[] => new Array<number>(count).fill(value);

const POLICY = { purpose: 'policy' } as const;

class Fixture extends SnapshotFixture {
  get usedSlots(): number {
    return this.layer.getStatus().usedBytes / CHUNK_BYTES;
  }

  rollBack(ref: string): void {
    this.run((done) => this.layer.rollback(ref, done));
  }

  /** Enlarges the disk as far as necessary, and then the store and the origin. */
  grow(originSectors: number, addedSectors = 0, chunkBytes?: number): void {
    const storeSectors = this.layer.getStatus().storeSectors + addedSectors;
    const sectors = unwrap(this.layer.planGrowth(originSectors, storeSectors, chunkBytes));
    Object.assign(this.disk, { sectors });
    const commitBoundary = (committed: (errno: number) => void): void => {
      this.originSectors = originSectors;
      committed(0);
    };
    this.run((done) => this.layer.grow({ originSectors, chunkBytes, commitBoundary }, done));
  }

  /** Returns the requests that reach the disk during `action`. */
  record(action: () => void): readonly Pick<Bio, 'op' | 'flags' | 'sector' | 'sectors'>[] {
    this.disk.recorded = [];
    action();
    return this.disk.recorded;
  }

  /** Holds back the next request that `select` accepts. Returns a function that lets it proceed. */
  holdNext(select: (bio: Bio) => boolean): () => void {
    const submit = this.disk.submit.bind(this.disk);
    const held: Bio[] = [];
    this.disk.submit = (bio): void => {
      if (held.length === 0 && select(bio)) held.push(bio);
      else submit(bio);
    };
    return () => {
      held.forEach(submit);
      runUntilIdle(this.loop);
    };
  }

  countDiscardedSlots(action: () => void): number {
    const discards = this.record(action).filter(({ op }) => op === REQ_OP.DISCARD);
    return discards.reduce((sum, { sectors }) => sum + sectors, 0) / CHUNK_SECTORS;
  }
}

describe('chunks of zeros', () => {
  it('take no slot, even if the store is full', () => {
    const f = new Fixture({ slots: 2 });
    f.write(0, 1, 2);
    f.create('mon');
    expect(f.write(0, 2, 60)).toBe(0);
    f.reopen();
    expect([f.names, f.usedSlots]).toEqual([['mon'], 2]);
    expect(f.read('mon', 0, 60)).toEqual([1, 1, ...repeat(0, 58)]);
  });

  it('take no slot if they alternate with data', () => {
    const f = new Fixture();
    const values = [0, 1, 0, 2, 0];
    values.forEach((value, i) => {
      f.write(3, value);
      f.create(`s${i}`);
    });
    f.write(3, 9);
    f.reopen();
    expect(values.map((_, i) => f.read(`s${i}`, 3))).toEqual(values.map((value) => [value]));
    expect(f.usedSlots).toBe(2);
    f.remove('s1');
    f.remove('s3');
    expect([f.usedSlots, f.read('s0', 3), f.read('s2', 3)]).toEqual([0, [0], [0]]);
  });

  it('are not overwritten until their zero era is durable', () => {
    const f = new Fixture();
    f.create('mon');
    f.write(0, 1);
    const proceed = f.holdNext(({ op }) => op === REQ_OP.WRITE);
    f.write(3, 1);
    f.write(3, 2);
    expect(f.read(f.layer, 3)).toEqual([0]);
    proceed();
    expect(f.read(f.layer, 3)).toEqual([2]);
  });

  it('do not count as changed between a bookmark and a snapshot when they are written later', () => {
    const f = new Fixture();
    const mark = f.create('mark', { kind: 'bookmark' });
    f.write(1, 1);
    const mon = f.create('mon');
    f.write(0, 2, 3);
    f.reopen();
    expect(f.listChanges(mark, mon)).toEqual([1]);
  });
});

describe.each(['manual', 'held', 'mounted'])('a %s snapshot', (reason) => {
  /** Returns a store of 4 slots in which `old` and `new` each have one, and only `mon` must be kept. */
  function createKept(): Fixture {
    const f = new Fixture({ slots: 4 });
    f.write(0, 1, 20);
    f.create('old', POLICY);
    f.write(10, 2);
    f.create('mon', reason === 'manual' ? { label: 'hourly' } : POLICY);
    if (reason === 'held') f.run((done) => f.layer.setHeld('mon', true, done));
    if (reason === 'mounted') f.run((done) => f.layer.setMounted('mon', true, done));
    f.write(0, 3);
    f.create('new', { purpose: 'undo' });
    f.write(0, 4);
    f.reopen();
    return f;
  }

  it('outlasts all others, makes writes fail, and can be rolled back to in a full store', () => {
    const f = createKept();
    expect([1, 2, 3, 4].map((chunk) => f.writeOrWait(chunk, 5))).toEqual([0, 0, 0, ERRNO.ENOSPC]);
    expect(f.names).toEqual(['#old', 'mon', '#new']);
    expect([f.write(1, 6), f.write(30, 6)]).toEqual([0, 0]);
    expect(f.read('mon', 0, 10)).toEqual(repeat(1, 10));
    f.rollBack('mon');
    expect([f.read(f.layer, 0, 10), f.usedSlots]).toEqual([repeat(1, 10), 0]);
  });

  it('is listed with the slots that it shares with later snapshots', () => {
    const f = createKept();
    f.write(1, 5);
    expect(f.layer.listKept()).toEqual([{ name: 'mon', usedBytes: 2 * CHUNK_BYTES }]);
  });

  it('lets a waiting write proceed once it is given up', () => {
    const f = createKept();
    const results = f.startWrite(0, 5, 10);
    expect(results).toEqual([]);
    if (reason === 'manual') f.remove('mon');
    if (reason === 'held') f.run((done) => f.layer.setHeld('mon', false, done));
    if (reason === 'mounted') f.run((done) => f.layer.setMounted('mon', false, done));
    expect([results, f.names]).toEqual([[0], ['#old', '#mon', '#new']]);
  });

  it('makes only the first write to the full store wait', () => {
    const f = createKept();
    expect(f.writeOrWait(0, 5, 10)).toBe(ERRNO.ENOSPC);
    expect(f.startWrite(0, 5, 10)).toEqual([ERRNO.ENOSPC]);
  });

  it.each([ERRNO.ENOSPC, ERRNO.EIO])('survives error %i of the writes to the slots', (errno) => {
    const f = createKept();
    const submit = f.disk.submit.bind(f.disk);
    const geometry = { chunkSectors: CHUNK_SECTORS, maxOriginSectors: f.originSectors };
    const { slotsSector, tablesSector } = computeLayout({ ...geometry, endSector: f.disk.sectors });
    f.disk.submit = (bio): void => {
      if (bio.op !== REQ_OP.WRITE || bio.sector < slotsSector || bio.sector >= tablesSector) {
        submit(bio);
        return;
      }
      bio.error = errno;
      f.loop.defer(bio);
    };
    expect(f.writeOrWait(1, 5)).toBe(errno);
    expect(f.read('mon', 0, 10)).toEqual(repeat(1, 10));
  });
});

describe('a rollback', () => {
  it('keeps its snapshot through 100 resets with 6% changed each time, in a store of 20%', () => {
    const f = new Fixture({ chunks: 100, slots: 20 });
    f.write(0, 1, 100);
    f.create('golden');
    for (let run = 0; run < 100; run += 1) {
      f.write((run * 13) % 94, 2 + run, 6);
      expect(f.usedSlots).toBe(6);
      f.rollBack('golden');
      if (run % 10 === 0) f.reopen();
      expect(f.usedSlots).toBe(0);
    }
    expect([f.names, f.events]).toEqual([['golden'], []]);
    expect([f.read('golden', 0, 100), f.read(f.layer, 0, 100)]).toEqual(
      [1, 1].map((value) => repeat(value, 100)),
    );
  });

  it('frees the slots of earlier snapshots with the same content, and keeps those of later ones', () => {
    const f = new Fixture();
    f.write(0, 1, 4);
    f.create('sun');
    f.create('mon');
    f.write(0, 2, 4);
    f.create('tue');
    f.rollBack('mon');
    expect(f.layer.getStatus().checkpoints.map(({ usedBytes }) => usedBytes)).toEqual(
      [0, 0, 4].map((slots) => slots * CHUNK_BYTES),
    );
    f.create('wed');
    f.write(0, 3);
    f.reopen();
    expect(['sun', 'mon', 'tue', 'wed'].map((name) => f.read(name, 0, 2))).toEqual(
      [1, 1, 2, 1].map((value) => [value, value]),
    );
    f.rollBack('wed');
    f.remove('tue');
    expect(f.usedSlots).toBe(0);
  });

  it('writes nothing and needs no space if no chunk differs', () => {
    const f = new Fixture({ slots: 4 });
    f.write(0, 1, 4);
    f.create('mon');
    f.write(0, 1, 4);
    f.create('tue');
    const inOrigin = f
      .record(() => f.rollBack('mon'))
      .filter(({ op, sector }) => op === REQ_OP.WRITE && sector < f.originSectors);
    expect([inOrigin, f.usedSlots, f.names]).toEqual([[], 0, ['mon', 'tue']]);
  });

  it('makes a reader of the snapshot repeat a read that a write has overtaken', () => {
    const f = new Fixture();
    f.write(0, 1);
    f.create('mon');
    const bytes = new Uint8Array(CHUNK_BYTES);
    const proceed = f.holdNext(({ op }) => op === REQ_OP.READ);
    sendBio(f.layer.openView('mon') ?? f.layer, REQ_OP.READ, { sector: 0, bytes }, () => undefined);
    f.write(0, 2);
    f.rollBack('mon');
    // A lookup finds the chunk in the origin as before, although the read may have seen the write.
    expect(f.record(proceed).map(({ op }) => op)).toEqual([REQ_OP.READ, REQ_OP.READ]);
  });

  it('does not report a change between two snapshots that it has left equal', () => {
    const f = new Fixture();
    f.write(0, 1);
    const [sun, mon] = [f.create('sun'), f.create('mon')];
    f.write(0, 2);
    f.rollBack('mon');
    expect(f.listChanges(sun, mon)).toEqual([]);
  });

  it.each([0, 1])('leaves the range that was added to a last chunk of %i as it is', (value) => {
    const f = new Fixture({ spareSectors: 8000 });
    const end = 1283;
    const start = end - (end % CHUNK_SECTORS);
    const chunk = start / CHUNK_SECTORS;
    f.grow(end);
    f.submit(f.layer, REQ_OP.WRITE, chunk, new Uint8Array((end - start) * 512).fill(value));
    f.create('small');
    f.grow(2400);
    f.write(chunk, 2, 2);
    f.create('large');
    f.rollBack('small');
    const bytes = new Uint8Array(2 * CHUNK_BYTES);
    f.submit(f.layer, REQ_OP.READ, chunk, bytes);
    expect([...bytes].filter((_, i) => i % 512 === 0)).toEqual([
      ...repeat(value, 3),
      ...repeat(2, 13),
    ]);
    expect([f.layer.sectors, f.read('large', chunk, 2)]).toEqual([2400, [2, 2]]);
  });
});

describe('freed slots', () => {
  function withCopies(isPreallocated = false): Fixture {
    const f = new Fixture({ slots: 8, spareSectors: 8000 });
    f.extraOptions = { isPreallocated };
    f.reopen();
    f.write(0, 1, 20);
    f.create('mon', POLICY);
    f.write(0, 2, 5);
    return f;
  }

  it.each([
    ['a removal', (f: Fixture) => f.remove('mon')],
    ['a rollback', (f: Fixture) => f.rollBack('mon')],
  ])('are discarded by %s, unless the device is preallocated', (_, free) => {
    const counts = [withCopies(), withCopies(true)].map((f) =>
      f.countDiscardedSlots(() => free(f)),
    );
    expect(counts).toEqual([5, 0]);
  });

  it('are discarded once after a crash that has followed a drop', () => {
    const f = withCopies();
    f.write(5, 2, 10);
    const restart = (): void => {
      f.reopen();
      f.clock.advance(5000);
      runUntilIdle(f.loop);
    };
    // The timers of the crashed layer must not fire.
    f.clock = new ManualClock();
    expect([f.countDiscardedSlots(restart), f.countDiscardedSlots(restart)]).toEqual([8, 0]);
  });

  it('include those of an added range when the last snapshot of that range is removed', () => {
    const f = withCopies();
    f.grow(2000);
    f.write(200, 1, 3);
    f.create('tue');
    f.write(200, 2, 3);
    expect(f.countDiscardedSlots(() => f.remove('tue'))).toBe(3);
    expect(f.usedSlots).toBe(5);
  });

  it('cost only the oldest snapshot if the filesystem has no space for them again', () => {
    const f = withCopies();
    f.create('tue');
    const geometry = { maxOriginSectors: f.originSectors, endSector: f.disk.sectors };
    const { slotsSector, tablesSector } = computeLayout({ ...geometry, chunkSectors: 8 });
    f.disk.fault = ({ op, sector }) => {
      const isSlotWrite = op === REQ_OP.WRITE && sector >= slotsSector && sector < tablesSector;
      return isSlotWrite && f.names[0] === 'mon' ? ERRNO.ENOSPC : 0;
    };
    expect(f.write(10, 2)).toBe(0);
    expect(f.events).toMatchObject([{ kind: 'snapshot-dropped', name: 'mon' }]);
    expect(f.read('tue', 10)).toEqual([1]);
  });

  it('stay allocated on a preallocated device, like the ranges that the layer zeroes', () => {
    const f = withCopies(true);
    f.write(30, 1);
    const zeroings = f
      .record(() => {
        f.grow(2000);
        f.rollBack('mon');
      })
      .filter(({ op }) => op === REQ_OP.WRITE_ZEROES);
    expect(zeroings.map(({ flags }) => flags & REQ_FLAG.NOUNMAP)).toEqual(
      repeat(REQ_FLAG.NOUNMAP, 3),
    );
  });
});

describe('a store without snapshots', () => {
  it.each([
    [CHUNK_BYTES, 4 * CHUNK_BYTES, [4, 5, 6, 7]],
    [2 * CHUNK_BYTES, CHUNK_BYTES, [4, 5]],
  ])('changes its chunks from %i to %i bytes, and keeps its bookmarks', (from, to, changes) => {
    const f = new Fixture({ spareSectors: 8000 });
    f.grow(f.originSectors, 0, from);
    const mon = f.create('mon');
    f.write(5, 1);
    expect(f.layer.planGrowth(f.originSectors, 0, to)).toEqual({
      ok: false,
      failure: { code: 'chunk-size-fixed', chunkBytes: from },
    });
    f.remove('mon');
    f.grow(f.originSectors, 0, to);
    f.reopen();
    expect([f.layer.getStatus().chunkBytes, f.listChanges(mon)]).toEqual([to, changes]);
    f.create('tue');
    f.write(5, 2);
    expect(f.read('tue', 4, 3)).toEqual([0, 1, 0]);
  });

  it('can be retired while clients write, but only if it has no bookmarks either', () => {
    const f = new Fixture();
    f.write(0, 1);
    f.create('mon');
    f.write(0, 2);
    f.remove('mon');
    expect(f.getFailure((done) => f.layer.retire(true, done))).toEqual({ code: 'has-checkpoints' });
    f.remove('mon');
    f.run((done) => f.layer.retire(true, done));
    expect(f.write(0, 3)).toBe(0);
    expect(f.getFailure((done) => f.layer.create(f.makeRequest('tue'), done))?.code).toBe('closed');
    f.run((done) => f.layer.close(done));
  });

  it('does not limit the origin to 1 TiB, unlike one with a snapshot', () => {
    const loop = createManualLoop();
    const disk = Object.assign(new NullDevice(loop), { sectors: 2 ** 21 + 2 ** 17 });
    const layer = unwrap(
      runOperation<SnapshotLayer>(loop, (done) =>
        SnapshotLayer.format(makeOptions(disk, 2 ** 21), {}, done),
      ),
    );
    const request = { id: makeId(1), name: 'once', label: '', timeMs: 0 };
    unwrap(runOperation(loop, (done) => layer.create(request, done)));
    const plan = (): unknown => layer.planGrowth(2 ** 32, 2 ** 17);
    expect(plan()).toMatchObject({ failure: { code: 'too-many-chunks' } });
    unwrap(runOperation(loop, (done) => layer.remove('once', { keepBookmark: true }, done)));
    expect(plan()).toMatchObject({ ok: true });
  });
});

describe('a full store', () => {
  /** Starts a write of 30 chunks of data into a store of 8 slots. */
  function overfill(limitSectors: number, request: Partial<CreateRequest> = POLICY) {
    const f = new Fixture({ slots: 8, spareSectors: 8000 });
    const requests: (() => void)[] = [];
    const results: number[] = [];
    f.extraOptions = { requestSpace: (done) => requests.push(done) };
    f.reopen();
    f.run((done) => f.layer.setLimit(limitSectors, done));
    f.reopen();
    f.write(0, 1, 30);
    f.create('mon', request);
    const bytes = new Uint8Array(30 * CHUNK_BYTES).fill(2);
    sendBio(f.layer, REQ_OP.WRITE, { sector: 0, bytes }, (errno) => results.push(errno));
    runUntilIdle(f.loop);
    return { f, requests, results };
  }

  it('drops the snapshot after a refusal, even if the waiting chunk is unreadable', () => {
    const { f, requests, results } = overfill(5000);
    f.disk.fault = ({ op, sector }) =>
      op === REQ_OP.READ && sector < f.originSectors ? ERRNO.EIO : 0;
    for (let answered = 0; answered < 10; answered += 1) {
      requests[answered]?.();
      runUntilIdle(f.loop);
    }
    expect([results, f.names]).toEqual([[0], ['#mon']]);
  });

  it('keeps the write waiting until the store has grown, and raises no alarm', () => {
    const { f, requests, results } = overfill(5000);
    expect([requests.length, results]).toEqual([1, []]);
    f.grow(f.originSectors, 40 * CHUNK_SECTORS);
    requests[0]?.();
    runUntilIdle(f.loop);
    expect([results, f.events, f.read('mon', 0, 30)]).toEqual([[0], [], repeat(1, 30)]);
  });

  it.each([
    ['is refused', ({ requests }: ReturnType<typeof overfill>) => requests[0]?.()],
    ['gets no answer', ({ f }: ReturnType<typeof overfill>) => f.clock.advance(20_000)],
  ])('drops the snapshot if the request for space %s', (_, answer) => {
    const state = overfill(5000);
    answer(state);
    runUntilIdle(state.f.loop);
    expect([state.requests.length, state.results, state.f.names]).toEqual([1, [0], ['#mon']]);
  });

  it.each([
    ['asks again before the next drop after a refusal', true, 2, []],
    ['does not stall writes again after a request without an answer', false, 1, [0]],
  ])('%s', (_, isRefused, requestCount, expected) => {
    const { f, requests } = overfill(5000);
    if (isRefused) requests[0]?.();
    else f.clock.advance(20_000);
    runUntilIdle(f.loop);
    f.create('tue', POLICY);
    const results: number[] = [];
    const bytes = new Uint8Array(30 * CHUNK_BYTES).fill(3);
    sendBio(f.layer, REQ_OP.WRITE, { sector: 0, bytes }, (errno) => results.push(errno));
    runUntilIdle(f.loop);
    expect([requests.length, results]).toEqual([requestCount, expected]);
  });

  it('fails no write for a manual snapshot while a slow disk delays the growth', () => {
    const { f, requests, results } = overfill(5000, {});
    for (let seconds = 0; seconds < 60; seconds += 1) {
      f.clock.advance(1000);
      runUntilIdle(f.loop);
    }
    f.grow(f.originSectors, 40 * CHUNK_SECTORS);
    requests[0]?.();
    runUntilIdle(f.loop);
    expect([results, f.names]).toEqual([[0], ['mon']]);
  });

  it('does not ask for space beyond its limit', () => {
    const { f, requests, results } = overfill(8);
    expect([requests, results, f.names]).toEqual([[], [0], ['#mon']]);
  });
});
