// Counts the I/O that the snapshot layer adds to the writes of a client.
import { Prng } from '../../support/util/prng.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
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

/** Returns the requests that reach the disk during `action`, such as "read 8" or "sync 8". */
function record({ disk }: SnapshotFixture, action: () => void): string[] {
  disk.recorded = [];
  action();
  return disk.recorded.map(({ op, flags, sectors }) => {
    const isSync = op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0;
    return `${isSync ? 'sync' : op === REQ_OP.READ ? 'read' : 'write'} ${sectors}`;
  });
}

/** Returns a layer with `count` snapshots, each with its own version of chunks 0 and 1. */
function withSnapshots(count: number): SnapshotFixture {
  const f = new SnapshotFixture({ slots: 240 });
  f.write(0, 1, 64);
  for (let i = 0; i < count; i += 1) {
    f.write(0, 1 + i, 2);
    f.create(`s${i}`);
  }
  // Set the extent flag, which the first write after a snapshot pays for.
  f.write(63, 9);
  return f;
}

/** Returns a layer with one snapshot of 512 chunks of ones, whose extent flags are all set. */
function withLargeSnapshot(): SnapshotFixture {
  const f = new SnapshotFixture({ chunks: 512, slots: 512 });
  f.write(0, 1, 512);
  f.create('s');
  for (let chunk = 123; chunk < 620; chunk += 124) f.write(Math.min(chunk, 511), 9);
  return f;
}

/** Starts a write of zeros to `count` chunks, which must succeed. */
function startWrite(f: SnapshotFixture, chunk: number, count: number, done: () => void): void {
  const request = { sector: chunk * CHUNK_SECTORS, bytes: new Uint8Array(count * CHUNK_BYTES) };
  sendBio(f.layer, REQ_OP.WRITE, request, (errno) => {
    expect(errno).toBe(0);
    done();
  });
}

/** Lets the stalled disk complete the requests that it has now, as if each took one unit of time. */
function tick({ disk, loop }: SnapshotFixture): void {
  disk.release(disk.stalledCount);
  runUntilIdle(loop);
}

/** Counts the syncs of a disk that stores nothing. */
class CountingDevice extends NullDevice {
  syncs = 0;

  override submit(bio: Bio): void {
    if (bio.op === REQ_OP.FLUSH || (bio.flags & REQ_FLAG.FUA) !== 0) this.syncs += 1;
    super.submit(bio);
  }
}

describe('the I/O of the snapshot layer', () => {
  it('is nothing without checkpoints', () => {
    const f = new SnapshotFixture();
    expect(record(f, () => f.write(5, 1))).toEqual(['write 8']);
    expect(f.clock.armedCount).toBe(0);
  });

  it('is nothing for a flush after a checkpoint, unless there is a write or an error to report', () => {
    const f = new SnapshotFixture();
    let hasWritebackError = false;
    f.extraOptions = { hasWritebackError: () => hasWritebackError };
    f.reopen();
    const flush = () => record(f, () => f.submit(f.layer, REQ_OP.FLUSH, 0, new Uint8Array(0)));
    expect(flush()).toEqual(['sync 0']);
    f.create('s');
    expect(flush()).toEqual([]);
    hasWritebackError = true;
    expect(flush()).toEqual(['sync 0']);
    hasWritebackError = false;
    f.write(5, 1);
    expect(flush()).toEqual(['sync 0']);
  });

  it.each([1, 100])('is one copy and two syncs for a first write under %i snapshots', (count) => {
    const f = withSnapshots(count);
    for (const chunk of [0, 20]) {
      expect(record(f, () => f.write(chunk, 200))).toEqual([
        'read 8',
        'sync 8',
        'sync 8',
        'write 8',
      ]);
      expect(record(f, () => f.write(chunk, 201))).toEqual(['write 8']);
    }
  });

  it('is two syncs for 32 concurrent first writes', () => {
    const f = withSnapshots(1);
    const requests = record(f, () => {
      for (let i = 0; i < 32; i += 1) {
        const request = { sector: i * 8, bytes: new Uint8Array(CHUNK_BYTES) };
        sendBio(f.layer, REQ_OP.WRITE, request, (errno) => expect(errno).toBe(0));
      }
      runUntilIdle(f.loop);
    });
    expect(requests.filter((request) => request.startsWith('sync'))).toEqual([
      'sync 256',
      'sync 8',
    ]);
  });

  it('is one read and one sync per 64 adjacent chunks, and one more sync for all', () => {
    const f = withLargeSnapshot();
    expect(record(f, () => f.write(0, 2, 120))).toEqual([
      'read 512',
      'read 448',
      'sync 512',
      'sync 448',
      'sync 8',
      'write 960',
    ]);
    expect(f.read('s', 0, 120)).toEqual(new Array(120).fill(1));
  });

  it('is one table write for a first write and for those that arrive during its copy', () => {
    const f = withLargeSnapshot();
    let completed = 0;
    const requests = record(f, () => {
      f.disk.stall();
      startWrite(f, 0, 2, () => (completed += 1));
      runUntilIdle(f.loop);
      tick(f);
      startWrite(f, 10, 3, () => (completed += 1));
      runUntilIdle(f.loop);
      while (f.disk.stalledCount > 0) tick(f);
    });
    expect(completed).toBe(2);
    expect(requests).toEqual([
      ...['read 16', 'sync 16', 'read 24', 'sync 24'],
      ...['sync 8', 'write 16', 'write 24'],
    ]);
  });

  it('delays neither a write nor a command for as long as further first writes arrive', () => {
    const f = withLargeSnapshot();
    const ended: string[] = [];
    f.disk.stall();
    for (let chunk = 0; chunk < 20; chunk += 1) {
      startWrite(f, chunk, 1, () => ended.push(`write ${chunk}`));
      if (chunk === 8) {
        expect(ended).toContain('write 0');
        f.layer.setHeld('s', true, () => ended.push('hold'));
      }
      runUntilIdle(f.loop);
      tick(f);
    }
    expect(ended).toContain('hold');
  });

  it('is two header writes, a discard and a table write for removing a snapshot', () => {
    const f = withSnapshots(10);
    expect(record(f, () => f.remove('s4'))).toEqual(['sync 8', 'sync 8', 'write 16', 'sync 8']);
  });

  it.each([
    [1, 10_000, 1],
    [100, 10_000, 1],
    [100, 200, 10],
  ])(
    'with only a bookmark on %i GiB and %i random writes per second is below %i syncs per 100',
    (gib, writesPerSecond, limit) => {
      const writes = 60_000;
      const loop = createManualLoop();
      const clock = new ManualClock();
      const originSectors = gib * 2 ** 21;
      const disk = Object.assign(new CountingDevice(loop), { sectors: originSectors + 2 ** 17 });
      const options = { ...makeOptions(disk, originSectors), clock };
      const layer = unwrap(
        runOperation<SnapshotLayer>(loop, (done) => SnapshotLayer.format(options, {}, done)),
      );
      const request = { id: makeId(1), name: 'b', label: '', timeMs: 0, kind: 'bookmark' } as const;
      unwrap(runOperation(loop, (done) => layer.create(request, done)));
      disk.syncs = 0;
      const prng = new Prng(1);
      const bytes = new Uint8Array(4096);
      let completed = 0;
      for (let i = 0; i < writes; i += 1) {
        const sector = 8 * prng.below(originSectors / 8);
        sendBio(
          layer,
          REQ_OP.WRITE,
          { sector, bytes },
          (errno) => (completed += errno === 0 ? 1 : 0),
        );
        clock.advance(1000 / writesPerSecond);
        runUntilIdle(loop);
      }
      expect(completed).toBe(writes);
      expect((100 * disk.syncs) / writes).toBeLessThan(limit);
    },
  );
});
