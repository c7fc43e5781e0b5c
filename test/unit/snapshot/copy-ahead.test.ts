// Tests the copies ahead of a sequential writer. Their costs are counted with the chunks of 512 KiB and the
// regions of 8 MiB that a mirror on disks of 8 TB has. Time is simulated.
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { MemoryDevice } from '../../../core/block/memory-device.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { MirrorTarget } from '../../../core/target/mirror.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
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
import { MirrorFixture } from '../mirror/mirror-fixture.ts';

const MIB_SECTORS = 2048;
const REGION_SECTORS = 8 * MIB_SECTORS;
const LARGE_CHUNK_SECTORS = 1024;
const ORIGIN_REGIONS = 256;
/** The NBD server has about this many MiB of one connection in flight. */
const QUEUE_MIB = 8;

/** A layer on a mirror, which counts what a hard disk pays for on the first leg. The legs keep no data. */
class LargeFixture {
  readonly fixture = new MirrorFixture(2 * ORIGIN_REGIONS, {
    zeroed: true,
    regionSectors: REGION_SECTORS,
  });
  readonly layer: SnapshotLayer;
  private counts = { syncs: 0, seeks: 0 };
  private headSector = 0;
  private readonly data = new Uint8Array(2 ** 20).fill(1);

  constructor() {
    const { fixture } = this;
    const originSectors = ORIGIN_REGIONS * REGION_SECTORS;
    fixture.legs.forEach((leg, index) => {
      leg.submit = (bio: Bio): void => {
        if (index === 0) this.count(bio);
        if (bio.sector >= fixture.dataSectors) MemoryDevice.prototype.submit.call(leg, bio);
        else this.completeWithoutData(bio);
      };
    });
    const options = { ...makeOptions(toBlockDevice(fixture), originSectors), clock: fixture.clock };
    const format = { chunkBytes: LARGE_CHUNK_SECTORS * 512 };
    this.layer = unwrap(
      runOperation<SnapshotLayer>(fixture.loop, (done) =>
        SnapshotLayer.format(options, format, done),
      ),
    );
  }

  takeSnapshot(): void {
    const request = { id: makeId(1), name: 's', label: '', timeMs: 0 };
    unwrap(runOperation(this.fixture.loop, (done) => this.layer.create(request, done)));
    this.fixture.advanceTime(20_000);
  }

  /** Writes the MiB from `first` up to `end` at the given rate, and returns the costs per 64 MiB. */
  stream(first: number, end: number, mibPerSecond = 64): { syncs: number; seeks: number } {
    this.counts = { syncs: 0, seeks: 0 };
    const errnos: number[] = [];
    for (let mib = first; mib < end; mib += 1) {
      const request = { sector: mib * MIB_SECTORS, bytes: this.data };
      sendBio(this.layer, REQ_OP.WRITE, request, (errno) => errnos.push(errno));
      if ((mib + 1) % QUEUE_MIB !== 0) continue;
      runUntilIdle(this.fixture.loop);
      const durationMs = (1000 * QUEUE_MIB) / mibPerSecond;
      this.fixture.advanceTime(durationMs, durationMs);
    }
    expect(errnos).toEqual(new Array(end - first).fill(0));
    const windows = (end - first) / 64;
    return { syncs: this.counts.syncs / windows, seeks: this.counts.seeks / windows };
  }

  get usedMib(): number {
    return this.layer.getStatus().usedBytes / 2 ** 20;
  }

  /** Marks each buffer of a read, so that the layer does not take the chunk for zeros. */
  private completeWithoutData(bio: Bio): void {
    const vecs = bio.op === REQ_OP.READ ? bio.vecs.slice(0, bio.vecCount) : [];
    for (const { page, offset } of vecs) page[offset] = 1;
    bio.error = 0;
    this.fixture.loop.defer(bio);
  }

  private count({ op, flags, sector, sectors }: Bio): void {
    if (op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0) this.counts.syncs += 1;
    if (op === REQ_OP.FLUSH) return;
    if (sector !== this.headSector) this.counts.seeks += 1;
    this.headSector = sector + sectors;
  }
}

function toBlockDevice({ mirror, loop }: MirrorFixture): BlockDevice {
  const target = new MirrorTarget(mirror);
  return {
    name: 'data',
    loop,
    sectors: mirror.sectors,
    limits: mirror.limits,
    submit: (bio) => target.map(bio),
    getAllocation: (sector, sectors, extent) => target.getAllocation(sector, sectors, extent),
  };
}

// The limits include the mirror's own bitmap and superblock writes, and two writes per sync marker.
describe('a sequential writer on a large mirror', () => {
  it('needs few syncs and seeks, and no slot, in space that was never written', () => {
    const f = new LargeFixture();
    f.takeSnapshot();
    f.stream(0, 128);
    const { syncs, seeks } = f.stream(128, 640);
    expect(syncs).toBeLessThanOrEqual(7);
    expect(seeks).toBeLessThanOrEqual(12);
    expect(f.usedMib).toBe(0);
  });

  it('needs few syncs and seeks in used space, and takes one more window only briefly', () => {
    const f = new LargeFixture();
    f.stream(0, 1024);
    f.takeSnapshot();
    f.stream(0, 128);
    const { syncs, seeks } = f.stream(128, 640);
    expect(syncs).toBeLessThanOrEqual(10);
    expect(seeks).toBeLessThanOrEqual(15);
    expect(f.usedMib).toBeGreaterThan(640);
    expect(f.usedMib).toBeLessThanOrEqual(640 + 64);
    f.fixture.advanceTime(10_000);
    expect(f.usedMib).toBe(640);
  });

  it('causes no copy ahead of it while it is slow', () => {
    const f = new LargeFixture();
    f.stream(0, 256);
    f.takeSnapshot();
    f.stream(0, 32, 1);
    expect(f.usedMib).toBe(32);
  });
});

describe('the copies that were made ahead', () => {
  const countSlots = (f: SnapshotFixture): number => f.layer.getStatus().usedBytes / CHUNK_BYTES;

  /** Returns a snapshot of ones, of which the chunks 0 to 4 are overwritten and 5 to 11 are copied ahead. */
  function withWindow(prepare: (f: SnapshotFixture) => void = () => undefined): SnapshotFixture {
    const f = new SnapshotFixture({ slots: 20 });
    f.extraOptions = { windowLimits: { minChunks: 4, maxChunks: 8 } };
    f.reopen();
    f.write(0, 1, 64);
    f.create('s', { purpose: 'policy' });
    prepare(f);
    for (let chunk = 0; chunk < 5; chunk += 1) expect(f.write(chunk, 2)).toBe(0);
    return f;
  }

  function expectOnlyNeededSlots(f: SnapshotFixture, count = 5): void {
    expect(countSlots(f)).toBe(count);
    expect(f.read('s', 0, 64)).toEqual(new Array(64).fill(1));
  }

  it('do not count as changes', () => {
    const f = withWindow();
    expect(countSlots(f)).toBe(12);
    expect(f.layer.checkpoints.map((snapshot) => f.listChanges(snapshot))).toEqual([
      [0, 1, 2, 3, 4],
    ]);
  });

  it.each(['at once', 'after a stop', 'after a crash'])(
    'leave every slot to other writes %s',
    (when) => {
      const f = withWindow();
      if (when === 'after a stop') f.run((done) => f.layer.close(done));
      if (when !== 'at once') f.reopen();
      for (let chunk = 20; chunk < 50; chunk += 2) expect(f.write(chunk, 3)).toBe(0);
      expectOnlyNeededSlots(f, 20);
      f.write(60, 3);
      expect(f.names).toEqual(['#s']);
    },
  );

  it('outlast an unflushed write of the old content after a crash, which a power cut can undo', () => {
    const f = withWindow();
    const chunk = 8;
    const getOrigin = (): Uint8Array =>
      f.disk.bytes.subarray(chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES);
    f.write(chunk, 3);
    let durable = getOrigin().slice();
    f.disk.fault = ({ op }) => {
      if (op === REQ_OP.FLUSH) durable = getOrigin().slice();
      return 0;
    };
    // The write arrives before the layer has compared its copies with the origin.
    const request = { sector: chunk * CHUNK_SECTORS, bytes: new Uint8Array(CHUNK_BYTES).fill(1) };
    const errnos: number[] = [];
    SnapshotLayer.open(f.options, (opened) =>
      sendBio(unwrap(opened), REQ_OP.WRITE, request, (errno) => errnos.push(errno)),
    );
    runUntilIdle(f.loop);
    expect(errnos).toEqual([ERRNO.OK]);
    getOrigin().set(durable);
    f.reopen();
    expect(f.read('s', chunk)).toEqual([1]);
  });

  it('are not copied again for the next snapshot', () => {
    const f = withWindow();
    f.create('t');
    f.write(9, 3);
    expectOnlyNeededSlots(f, 6);
  });

  it('are not made permanent by a discard', () => {
    const f = withWindow();
    expect(f.submit(f.layer, REQ_OP.DISCARD, 5, new Uint8Array(7 * CHUNK_BYTES))).toBe(0);
    f.create('t');
    expectOnlyNeededSlots(f);
  });

  it('are not restored by a rollback', () => {
    const f = withWindow();
    f.run((done) => f.layer.rollback('s', done));
    expect(f.layer.checkpoints.map((snapshot) => f.listChanges(snapshot))).toEqual([
      [0, 1, 2, 3, 4],
    ]);
    expectOnlyNeededSlots(f, 0);
  });

  it('are given up after one attempt if a chunk is unreadable', () => {
    let failedReads = 0;
    const f = withWindow(({ disk }) => {
      disk.fault = ({ op, sector, sectors }) => {
        const isHit = op === REQ_OP.READ && sector <= 10 * 8 && 10 * 8 < sector + sectors;
        failedReads += Number(isHit);
        return isHit ? ERRNO.EIO : 0;
      };
    });
    f.write(5, 2);
    f.disk.fault = () => 0;
    expect([failedReads, f.events]).toEqual([1, []]);
    expectOnlyNeededSlots(f, 6);
  });
});
