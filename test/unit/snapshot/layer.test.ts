// Tests the operations of the snapshot layer on an in-memory disk. test/sim/snapshots covers
// concurrency and crashes.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Checkpoint } from '../../../core/base/snapshots.ts';
import { Extent, EXTENT_FLAG } from '../../../core/block/extent.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { addCheckpoint, MAX_CHECKPOINTS } from '../../../core/snapshot/checkpoints.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { checkStoreSize, chooseChunkBytes } from '../../../core/snapshot/layout.ts';
import {
  CHUNK_BYTES,
  CHUNK_SECTORS,
  makeId,
  SnapshotFixture,
  unwrap,
} from '../../support/fakes/snapshot-layer.ts';

const range = (first: number, count: number): number[] =>
  Array.from({ length: count }, (_, i) => first + i);

describe('snapshots', () => {
  it('share one copy of a chunk, and free it with its last reader', () => {
    const f = new SnapshotFixture();
    const getUsage = (): number[] =>
      f.layer.getStatus().checkpoints.map(({ usedBytes }) => usedBytes / CHUNK_BYTES);
    f.write(7, 1);
    const mon = f.create('mon');
    f.write(7, 2);
    const tue = f.create('tue');
    const wed = f.create('wed');
    f.write(7, 3);
    f.reopen();
    expect(['mon', 'tue', 'wed', f.layer].map((source) => f.read(source, 6, 3))).toEqual(
      [1, 2, 2, 3].map((value) => [0, value, 0]),
    );
    expect(f.listChanges(mon, tue)).toEqual([7]);
    expect(f.listChanges(tue, mon)).toEqual([7]);
    expect(f.listChanges(tue, wed)).toEqual([]);
    expect(f.listChanges(wed)).toEqual([7]);
    expect(getUsage()).toEqual([1, 0, 1]);
    f.remove('wed');
    expect(getUsage()).toEqual([1, 1, 0]);
    f.remove('mon');
    expect(getUsage()).toEqual([0, 1, 0]);
    expect(f.read('tue', 7)).toEqual([2]);
    expect(f.listChanges(mon, tue)).toEqual([7]);
  });

  it('report preserved zeros as holes and reject writes', () => {
    const f = new SnapshotFixture();
    f.create('mon');
    f.write(2, 1, 3);
    const view = f.layer.openView('mon');
    const extent = new Extent();
    view?.getAllocation(2 * CHUNK_SECTORS, 100, extent);
    expect(extent).toMatchObject({ sectors: 24, flags: EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO });
    expect(f.write(0, 1, 1, view)).toBe(ERRNO.EROFS);
  });

  it('are dropped oldest first when the store is full, without an error for the writer', () => {
    const f = new SnapshotFixture({ slots: 5 });
    f.write(0, 9, 3);
    const mon = f.create('mon', { purpose: 'policy' });
    const view = f.layer.openView('mon') ?? f.layer;
    f.write(0, 1, 3);
    f.create('tue');
    const changesBefore = f.changeCount;
    expect(f.write(0, 2, 3)).toBe(0);
    expect(f.changeCount).toBe(changesBefore + 1);
    expect(f.events).toMatchObject([
      { kind: 'snapshot-store-nearly-full', capacityBytes: 5 * CHUNK_BYTES },
      { kind: 'snapshot-dropped', id: mon.id, name: 'mon', cause: 'store-full' },
    ]);
    expect(f.read(view, 0)).toBe(ERRNO.EIO);
    f.reopen();
    expect(f.layer.find('mon')).toMatchObject({ kind: 'bookmark', dropCause: 'store-full' });
    expect(f.read('tue', 0, 3)).toEqual([1, 1, 1]);
  });

  it('make a discard skip the chunks that it would have to copy', () => {
    const f = new SnapshotFixture();
    f.write(0, 1, 5);
    const mon = f.create('mon');
    f.write(1, 2);
    f.write(3, 2);
    expect(f.submit(f.layer, REQ_OP.DISCARD, 0, new Uint8Array(5 * CHUNK_BYTES))).toBe(0);
    expect(f.read(f.layer, 0, 5)).toEqual([1, 0, 1, 0, 1]);
    expect(f.read('mon', 0, 5)).toEqual([1, 1, 1, 1, 1]);
    expect(f.listChanges(mon)).toEqual([1, 3]);
  });

  it('expire by label', () => {
    const f = new SnapshotFixture();
    f.create('manual');
    for (const name of ['h1', 'h2', 'h3']) f.create(name, { label: 'hourly', keep: 2 });
    expect(f.names).toEqual(['manual', '#h1', 'h2', 'h3']);
  });

  it('are dropped in the order policy, backup, undo', () => {
    const f = new SnapshotFixture({ slots: 5 });
    f.write(0, 1, 10);
    f.create('undo', { purpose: 'undo' });
    f.create('backup', { purpose: 'backup' });
    for (const name of ['h1', 'h2']) f.create(name, { purpose: 'policy' });
    f.reopen();
    expect(f.write(0, 2, 10)).toBe(0);
    expect(f.events.filter(({ kind }) => kind === 'snapshot-dropped')).toMatchObject(
      ['h1', 'h2', 'backup', 'undo'].map((name) => ({ name })),
    );
  });

  it('are dropped only if that helps to free a slot', () => {
    const f = new SnapshotFixture({ slots: 5 });
    f.write(0, 1, 10);
    f.create('old', { purpose: 'undo' });
    f.write(0, 2, 4);
    for (const name of ['h1', 'h2']) f.create(name, { purpose: 'policy' });
    expect(f.write(5, 3, 3)).toBe(0);
    expect(f.names).toEqual(['#old', 'h1', 'h2']);
  });

  it.each([
    ['needs no further slot', 0, ['undo', '#h1']],
    ['has to go anyway', 7, ['#undo', 'h1']],
  ])('are not dropped needlessly if an undo fills the store and %s', (_, chunk, names) => {
    const f = new SnapshotFixture({ slots: 5 });
    f.write(0, 1, 10);
    f.create('undo', { purpose: 'undo' });
    f.write(0, 2, 5);
    f.create('h1', { purpose: 'policy' });
    expect(f.write(chunk, 3)).toBe(0);
    expect(f.names).toEqual(names);
  });

  it('survive removal and retention while they are held', () => {
    const f = new SnapshotFixture();
    f.create('h1', { label: 'hourly' });
    f.run((done) => f.layer.setHeld('h1', true, done));
    const failure = f.getFailure((done) => f.layer.remove('h1', { keepBookmark: false }, done));
    expect(failure).toEqual({ code: 'held', checkpoint: 'h1' });
    for (const name of ['h2', 'h3']) f.create(name, { label: 'hourly', keep: 1 });
    expect(f.names).toEqual(['h1', '#h2', 'h3']);
    f.run((done) => f.layer.setHeld('h1', false, done));
    f.create('h4', { label: 'hourly', keep: 1 });
    expect(f.names).toEqual(['#h1', '#h2', '#h3', 'h4']);
  });

  it('stay held when a transfer fills the store, or delivers them again', () => {
    const f = new SnapshotFixture({ slots: 5 });
    f.write(0, 1, 10);
    const { id } = f.create('mon');
    f.run((done) => f.layer.setHeld('mon', true, done));
    f.run((done) => f.layer.beginIncoming({ pinnedRef: null }, done));
    expect(f.write(0, 1, 10, f.layer.incoming)).toBe(ERRNO.ENOSPC);
    f.run<Checkpoint>((done) => f.layer.commitIncoming(f.makeRequest('mon', { id }), done));
    expect(f.layer.checkpoints).toMatchObject([{ id, kind: 'snapshot', isHeld: true }]);
  });

  it('expire by age', () => {
    const f = new SnapshotFixture();
    for (const [name, day] of Object.entries({ a: 1, b: 2, c: 2, d: 3, e: 3 }))
      f.create(name, { label: 'auto', timeMs: day * 86_400_000, keepDaily: 2 });
    expect(f.names).toEqual(['#a', '#b', 'c', '#d', 'e']);
  });

  it('may reuse the name of a bookmark, which stays available by ID', () => {
    const f = new SnapshotFixture();
    const old = f.create('mon');
    f.remove('mon');
    const current = f.create('mon');
    expect([f.layer.find('mon')?.id, f.layer.find(old.id)?.kind]).toEqual([current.id, 'bookmark']);
    f.remove(old.id);
    f.remove('mon', false);
    expect(f.names).toEqual([]);
  });

  it.each([
    [{ name: 'mon' }, { code: 'exists', checkpoint: 'mon' }],
    [{ id: makeId(1) }, { code: 'exists', checkpoint: 'mon' }],
    [{ name: '' }, { argument: 'name' }],
    [{ name: 'a/b' }, { argument: 'name' }],
    [{ name: '-a' }, { argument: 'name' }],
    [{ name: 'a\n' }, { argument: 'name' }],
    [{ name: 'a'.repeat(65) }, { argument: 'name' }],
    [{ name: makeId(5) }, { argument: 'name' }],
    [{ label: 'a b' }, { argument: 'label' }],
    [{ id: 'x' }, { argument: 'id' }],
    [{ timeMs: 0.5 }, { argument: 'time' }],
    [{ keep: 0 }, { argument: 'keep' }],
  ])('are not created from %j', (extra, failure) => {
    const f = new SnapshotFixture();
    f.create('mon');
    const request = f.makeRequest('tue', extra);
    expect(f.getFailure((done) => f.layer.create(request, done))).toMatchObject(failure);
    expect(f.names).toEqual(['mon']);
  });
});

describe('bookmarks', () => {
  const BOOKMARK = { kind: 'bookmark' } as const;

  it.each([
    ['an orderly stop', (f: SnapshotFixture) => f.run((done) => f.layer.close(done))],
    [
      'two idle cleaning periods',
      (f: SnapshotFixture) => {
        for (let period = 0; period < 2; period += 1) {
          f.clock.advance(5000);
          f.read(f.layer, 0);
        }
      },
    ],
  ])('track changes exactly across %s and a restart', (_, settle) => {
    const f = new SnapshotFixture({ chunks: 400 });
    const mark = f.create('mark', BOOKMARK);
    f.write(130, 1);
    settle(f);
    expect(f.clock.armedCount).toBe(0);
    f.reopen();
    expect(f.listChanges(mark)).toEqual([130]);
  });

  it('count the recently written extents as changed after a crash', () => {
    const f = new SnapshotFixture({ chunks: 400 });
    f.create('old', BOOKMARK);
    f.write(0, 1);
    const mark = f.create('mark', BOOKMARK);
    f.write(130, 1);
    f.reopen();
    expect(f.listChanges(mark)).toEqual(range(124, 124));
  });

  it('count everything as changed once all checkpoints have been dropped', () => {
    const f = new SnapshotFixture();
    const mark = f.create('mark', BOOKMARK);
    f.run((done) => f.layer.dropAll(done));
    f.create('new');
    expect(f.names).toEqual(['new']);
    expect(f.listChanges(mark)).toEqual(range(0, 64));
  });

  it('give way in a full list, starting with the oldest of the most frequent label', () => {
    const make = (era: number): Checkpoint => ({
      ...{ id: makeId(era), name: `c${era}`, label: era < 3 ? 'weekly' : 'hourly', timeMs: 0 },
      ...{ kind: 'bookmark', era, sectors: 8, isHeld: false, dropCause: null },
    });
    const list = addCheckpoint(range(1, MAX_CHECKPOINTS).map(make), make(2000));
    expect(list.map(({ era }) => era)).toEqual([1, 2, ...range(4, MAX_CHECKPOINTS - 3), 2000]);
  });
});

describe('a rollback', () => {
  it('restores the snapshot, keeps later ones and counts as a change', () => {
    const f = new SnapshotFixture();
    f.write(0, 1);
    f.create('mon');
    f.write(0, 2, 2);
    const tue = f.create('tue');
    f.run((done) => f.layer.rollback('mon', done));
    expect(f.read(f.layer, 0, 2)).toEqual([1, 0]);
    expect(f.read('tue', 0, 2)).toEqual([2, 2]);
    expect(f.listChanges(tue)).toEqual([0, 1]);
  });

  it('is refused for a missing snapshot, a bookmark or too little space', () => {
    const f = new SnapshotFixture({ slots: 5 });
    f.create('mark', { kind: 'bookmark' });
    f.write(0, 9, 3);
    f.create('mon');
    f.write(0, 1, 3);
    f.create('tue');
    const failures = ['none', 'mark', 'mon'].map((ref) =>
      f.getFailure((done) => f.layer.rollback(ref, done)),
    );
    expect(failures).toEqual([
      { code: 'not-found', checkpoint: 'none' },
      { code: 'is-bookmark', checkpoint: 'mark' },
      { code: 'no-space', neededBytes: 3 * CHUNK_BYTES, freeBytes: 2 * CHUNK_BYTES },
    ]);
    expect(f.read(f.layer, 0)).toEqual([1]);
  });

  it('keeps the origin closed while it cannot be finished', () => {
    const f = new SnapshotFixture();
    f.write(0, 1, 2);
    f.create('mon');
    f.write(0, 2, 2);
    f.disk.fault = ({ op, sector }) => (op === REQ_OP.WRITE && sector === 8 ? ERRNO.EIO : 0);
    expect(f.getFailure((done) => f.layer.rollback('mon', done))?.code).toBe('io-error');
    f.reopen();
    expect([f.layer.intent?.kind, f.read(f.layer, 0)]).toEqual(['rollback', ERRNO.EBUSY]);
    f.disk.fault = () => 0;
    f.reopen();
    expect(f.read(f.layer, 0, 2)).toEqual([1, 1]);
  });
});

describe('growth', () => {
  const grow = (f: SnapshotFixture, originSectors: number, errno = 0): string | undefined => {
    const commitBoundary = (committed: (errno: number) => void): void => {
      if (errno === 0) f.originSectors = originSectors;
      committed(errno);
    };
    return f.getFailure((done) => f.layer.grow({ originSectors, commitBoundary }, done))?.code;
  };
  const enlargeDisk = (f: SnapshotFixture, originSectors: number, storeSectors: number): void => {
    Object.assign(f.disk, { sectors: unwrap(f.layer.planGrowth(originSectors, storeSectors)) });
  };

  it.each([
    ['the store alone', 64],
    ['the origin into part of the store', 160],
    ['the origin beyond the old store', 500],
  ])('of %s keeps a full store', (_, chunks) => {
    const f = new SnapshotFixture({ chunks: 64, slots: 120, spareSectors: 8000 });
    f.write(0, 1, 60);
    const mon = f.create('mon');
    f.write(0, 2, 60);
    f.create('tue');
    f.write(0, 3, 60);
    const { storeSectors, capacityBytes } = f.layer.getStatus();
    enlargeDisk(f, chunks * CHUNK_SECTORS, storeSectors + 80);
    expect(grow(f, chunks * CHUNK_SECTORS)).toBeUndefined();
    expect(grow(f, chunks * CHUNK_SECTORS)).toBeUndefined();
    f.reopen();
    expect(f.layer.getStatus().capacityBytes).toBeGreaterThan(capacityBytes);
    expect([f.read('mon', 0, 60), f.read('tue', 0, 60)]).toEqual(
      [1, 2].map((value) => new Array<number>(60).fill(value)),
    );
    expect(f.layer.openView('mon')?.sectors).toBe(64 * CHUNK_SECTORS);
    expect(f.read(f.layer, 60, chunks - 60)).toEqual(new Array(chunks - 60).fill(0));
    expect(f.listChanges(mon)).toEqual([...range(0, 60), ...range(64, chunks - 64)]);
  });

  it('is refused if the origin would shrink or barely grow, or if the disk is too small', () => {
    const f = new SnapshotFixture();
    expect([504, 520, 2000].map((sectors) => grow(f, sectors))).toEqual([
      'growth-too-small',
      'growth-too-small',
      'store-too-small',
    ]);
  });

  it('stops writes if the boundary may or may not be committed, and can be repeated', () => {
    const f = new SnapshotFixture({ spareSectors: 8000 });
    f.write(0, 1);
    f.create('mon');
    f.write(0, 2);
    enlargeDisk(f, 2000, 1000);
    expect(grow(f, 2000, ERRNO.EIO)).toBe('restart-required');
    expect(f.write(0, 3)).toBe(ERRNO.EIO);
    f.reopen();
    expect(unwrap(f.layer.planGrowth(2000, 1000))).toBe(f.disk.sectors);
    expect(grow(f, 2000)).toBeUndefined();
    expect([f.layer.sectors, f.read('mon', 0)]).toEqual([2000, [1]]);
  });
});

describe('an incoming transfer', () => {
  function begin(slots = 16): SnapshotFixture {
    const f = new SnapshotFixture({ slots });
    f.write(0, 9, 8);
    f.create('old', { purpose: 'policy' });
    f.write(0, 1, 2);
    f.create('base', { purpose: 'undo' });
    f.run((done) => f.layer.beginIncoming({ pinnedRef: 'base' }, done));
    return f;
  }

  it('closes the origin, resumes after a crash and ends in a snapshot with the given ID', () => {
    const f = begin();
    const progress = [{ endSector: 8, checkpointId: makeId(77) }];
    expect([f.write(0, 2), f.write(0, 2, 1, f.layer.incoming)]).toEqual([ERRNO.EBUSY, 0]);
    f.run((done) => f.layer.saveProgress(progress, done));
    f.reopen();
    expect(f.layer.intent).toEqual({ kind: 'incoming', snapshotId: makeId(2), progress });
    f.write(1, 2, 1, f.layer.incoming);
    const request = f.makeRequest('new', { id: makeId(77) });
    const added = f.run<Checkpoint>((done) => f.layer.commitIncoming(request, done));
    f.reopen();
    expect([f.read('base', 0, 2), f.read(makeId(77), 0, 2)]).toEqual([
      [1, 1],
      [2, 2],
    ]);
    expect(f.layer.isWrittenSince(added)).toBe(false);
    expect([f.write(0, 3, 1, f.layer.incoming), f.write(0, 3)]).toEqual([ERRNO.EBUSY, 0]);
    expect(f.layer.isWrittenSince(added)).toBe(true);
  });

  it('never drops the pinned snapshot, to which an abort rolls back', () => {
    const f = begin(4);
    expect(f.write(0, 2, 4, f.layer.incoming)).toBe(0);
    expect(f.write(4, 2, 1, f.layer.incoming)).toBe(ERRNO.ENOSPC);
    expect(f.names).toEqual(['#old', 'base']);
    f.run((done) => f.layer.rollback('base', done));
    expect(f.read(f.layer, 0, 3)).toEqual([1, 1, 9]);
  });

  it('replaces the pinned snapshot if that has the received ID', () => {
    const f = begin();
    f.write(0, 2, 1, f.layer.incoming);
    f.run<Checkpoint>((done) =>
      f.layer.commitIncoming(f.makeRequest('base', { id: makeId(2) }), done),
    );
    f.reopen();
    expect(f.names).toEqual(['old', 'base']);
    expect([f.read('old', 0, 2), f.read('base', 0, 2)]).toEqual([
      [9, 9],
      [2, 1],
    ]);
  });

  it('can overwrite more than the store holds once it is unpinned', () => {
    const f = begin(4);
    f.run((done) => f.layer.unpin(done));
    expect(f.write(0, 2, 8, f.layer.incoming)).toBe(0);
    f.reopen();
    expect([f.names, f.layer.intent?.snapshotId]).toEqual([['#old', '#base'], null]);
  });

  it('refuses what conflicts with it', () => {
    const f = begin();
    const { layer } = f;
    const unordered = [8, 8].map((endSector) => ({ endSector, checkpointId: makeId(1) }));
    const failures = [
      f.getFailure((done) => layer.remove('base', { keepBookmark: true }, done)),
      f.getFailure((done) => layer.create(f.makeRequest('x'), done)),
      f.getFailure((done) => layer.beginIncoming({ pinnedRef: null }, done)),
      f.getFailure((done) => layer.saveProgress(unordered, done)),
      f.getFailure((done) => layer.clearIntent(done)),
      f.getFailure((done) => layer.saveProgress([], done)),
      f.getFailure((done) => layer.beginIncoming({ pinnedRef: 'old' }, done)),
      f.getFailure((done) => layer.beginIncoming({ pinnedRef: 'base', neededBytes: 1e6 }, done)),
    ];
    expect(failures.map((failure) => failure?.code)).toEqual([
      ...['pinned', 'intent-pending', 'intent-pending', 'invalid-argument', undefined],
      ...['no-transfer', 'origin-written', 'no-space'],
    ]);
    expect(f.write(0, 2)).toBe(0);
  });
});

describe('formatting', () => {
  const GIB_SECTORS = 2 ** 21;

  it.each([
    [100, 16],
    [1024, 64],
    [16384, 1024],
  ])('gives %i GiB chunks of %i KiB', (gib, kib) => {
    expect(chooseChunkBytes(gib * GIB_SECTORS, (gib * GIB_SECTORS) / 4)).toBe(kib * 1024);
  });

  it('refuses impossible sizes, and names the smallest possible store', () => {
    expect(checkStoreSize(800, 9000, 5000)).toMatchObject({ argument: 'chunk-size' });
    expect(checkStoreSize(2 ** 35, 2 ** 36, 4096)).toMatchObject({ code: 'too-many-chunks' });
    expect(checkStoreSize(800, 900, 4096)).toEqual({ code: 'store-too-small', minSectors: 1608 });
    expect(checkStoreSize(800, 1608, 4096)).toBeNull();
  });

  it('leaves the origin unchanged and forgets an earlier store', () => {
    const f = new SnapshotFixture();
    f.write(63, 1);
    f.create('mon');
    f.run<SnapshotLayer>((done) => SnapshotLayer.format(f.options, { preallocate: true }, done));
    f.reopen();
    expect([f.names, f.events, f.read(f.layer, 63)]).toEqual([[], [], [1]]);
  });
});
