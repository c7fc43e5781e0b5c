// Counts the disk requests that the loads of a database cost, on the benchmark's models of hard disks and in
// virtual time. The mirrors have checksums, and the regions of 8 MiB that a disk of 8 TB gets.
import { ERRNO } from '../../../core/base/errno.ts';
import { Bio } from '../../../core/block/bio.ts';
import { BufferRef, IoOrigin } from '../../../core/block/buffer-ref.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { createUnitCacheMemory } from '../../../core/mirror/checksums/unit-cache.ts';
import { STALL_MS } from '../../../core/mirror/legs/slow-legs.ts';
import type { MirrorOptions } from '../../../core/mirror/options.ts';
import { LOAD } from '../../../core/stats/io-stats.ts';
import { DiskModel, HARD_DISK } from '../../bench/disk-models/disk-model.ts';
import { at } from '../../sim/util/at.ts';
import { Prng } from '../../support/util/prng.ts';
import { MirrorFixture } from './mirror-fixture.ts';

const MIB = 2 ** 20;
const MIB_SECTORS = 2048;
const REGION_MIBS = 8;
const BLOCK_SECTORS = 8;
/** The data that one unit of checksums covers. */
const UNIT_DATA_SECTORS = 4 * MIB_SECTORS;

/** A mirror, and clients that send 4 KiB requests to it. */
class Rig {
  readonly fixture: MirrorFixture;
  private readonly load = new Float64Array(LOAD.ROW_LENGTH);
  private readonly prng = new Prng(1);
  private readonly origin = new IoOrigin();

  constructor(mibs: number, options: Partial<MirrorOptions> = {}, isUnzeroed = false) {
    const regionSectors = REGION_MIBS * MIB_SECTORS;
    const layout = { zeroed: true, checksums: true, regionSectors, isUnzeroed };
    this.fixture = new MirrorFixture(mibs / REGION_MIBS, layout);
    this.fixture.mirrorOptions = {
      readPolicy: { kind: 'least-pending' },
      verifyReads: true,
      clientLoad: this.load,
      ...options,
    };
  }

  /** Writes the first block of each unit, and restarts the mirror with empty caches. */
  fill(): this {
    const { fixture } = this;
    for (let sector = 0; sector < fixture.dataSectors; sector += UNIT_DATA_SECTORS)
      fixture.writeSectors(sector, BLOCK_SECTORS, 1);
    return this.restart();
  }

  restart(): this {
    expect(this.fixture.stop()).toBe(ERRNO.OK);
    this.fixture.start();
    return this;
  }

  /** Makes each leg as slow as a hard disk. */
  addHardDisks(): this {
    const { legs, clock } = this.fixture;
    for (const device of legs) {
      const model = new DiskModel({ ...HARD_DISK, sizeBytes: device.sectors * 512 });
      const execute = device.submit.bind(device);
      let isBusy = false;
      const startStep = (): void => {
        const step = isBusy ? null : model.startStep();
        if (step === null) return;
        isBusy = true;
        clock.after(step.durationMs, () => {
          isBusy = false;
          step.request?.onDone();
          startStep();
        });
      };
      device.submit = (bio): void => {
        const op = bio.op === REQ_OP.READ ? 'read' : bio.op === REQ_OP.FLUSH ? 'flush' : 'write';
        const extent = { offsetBytes: bio.sector * 512, lengthBytes: bio.sectors * 512 };
        model.enqueue({ op, ...extent, onDone: () => execute(bio) });
        startStep();
      };
    }
    return this;
  }

  /** Returns the first sector of a random unit's data. */
  readonly pickUnit = (): number =>
    this.prng.below(this.fixture.dataSectors / UNIT_DATA_SECTORS) * UNIT_DATA_SECTORS;

  /**
   * Lets `depth` clients send `count` requests, and returns the elapsed time. The fixture's log then has only
   * the bios of this run.
   */
  run(count: number, depth: number, choose: (index: number) => [ReqOp, number]): number {
    const { fixture, load } = this;
    const startMs = fixture.clock.nowMs();
    const errnos: number[] = [];
    let started = 0;
    const sendNext = (buffer: Uint8Array): void => {
      if (started === count) return;
      const [op, sector] = choose(started);
      const sectors = op === REQ_OP.FLUSH ? 0 : BLOCK_SECTORS;
      const bio = Object.assign(new Bio(), { op, sector, sectors });
      const sentMs = fixture.clock.nowMs();
      started += 1;
      if (sectors > 0) bio.setBuffer(buffer.fill(2), 0, buffer.length);
      // The mirror hedges only reads that have a reference.
      bio.bufferRef = new BufferRef(this.origin);
      bio.owner = {
        endIo: ({ error }) => {
          errnos.push(error);
          load[LOAD.REQUESTS] = at([...load], LOAD.REQUESTS) + 1;
          load[LOAD.BUSY_MS] = at([...load], LOAD.BUSY_MS) + fixture.clock.nowMs() - sentMs;
          sendNext(buffer);
        },
      };
      fixture.mirror.map(bio);
    };
    fixture.submitted = [];
    for (let i = 0; i < depth; i += 1) sendNext(new Uint8Array(BLOCK_SECTORS * 512));
    fixture.drain();
    while (errnos.length < count) fixture.advanceTime(1, 1);
    expect(errnos.filter((errno) => errno !== ERRNO.OK)).toEqual([]);
    return fixture.clock.nowMs() - startMs;
  }

  readRandomly(count: number, depth = 16, offsetSectors = 0): number {
    return this.run(count, depth, () => [REQ_OP.READ, this.pickUnit() + offsetSectors]);
  }

  listBios(area: 'data' | 'checksums', op?: ReqOp) {
    return this.fixture.submitted.filter((bio) => bio.area === area && bio.op === (op ?? bio.op));
  }
}

it('repeats no read on two healthy hard disks, and keeps both busy', () => {
  const rig = new Rig(256).fill().addHardDisks();
  rig.readRandomly(2000);
  const reads = rig.listBios('data', REQ_OP.READ);
  expect(reads).toHaveLength(2000);
  for (const slot of [0, 1])
    expect(reads.filter(({ leg }) => leg === slot).length).toBeGreaterThan(800);
});

it('uses both hard disks again after one has stalled under a deep queue', () => {
  const rig = new Rig(256).fill().addHardDisks();
  const healthyMs = rig.readRandomly(2000, 32);
  at(rig.fixture.mirror.legs, 0).latency.markSlow(STALL_MS);
  rig.readRandomly(1000, 32);
  expect(rig.readRandomly(2000, 32)).toBeLessThan(1.1 * healthyMs);
});

describe('the checksum cache', () => {
  it('serves a working set of 32 GiB after one request to each leg for each 64 MiB', () => {
    const rig = new Rig(32 * 1024, { checksumCache: createUnitCacheMemory(64 * MIB) }).restart();
    rig.readRandomly(20_000);
    expect(rig.listBios('checksums').length).toBeLessThanOrEqual(2 * 512);
    rig.readRandomly(2000);
    expect(rig.listBios('checksums')).toEqual([]);
    expect(rig.fixture.mirror.checksumCacheCounts.hits).toBeGreaterThan(20_000);
  });

  it('costs a miss one read of 4 KiB from the other leg once the cache is full', () => {
    const rig = new Rig(32 * 1024).restart();
    rig.readRandomly(1000, 1);
    const before = rig.fixture.mirror.checksumCacheCounts.misses;
    rig.readRandomly(1000, 1);
    const misses = rig.fixture.mirror.checksumCacheCounts.misses - before;
    const reads = rig.listBios('checksums');
    expect(reads).toHaveLength(misses);
    expect(reads.filter(({ leg, sectors }) => leg === 1 && sectors === 8).length).toBeGreaterThan(
      900,
    );
  });

  it.each([
    ['written', 0],
    ['unwritten', BLOCK_SECTORS],
  ])('still serves %s blocks after their units have been written back', (_, offsetSectors) => {
    const rig = new Rig(256).fill();
    rig.readRandomly(1000, 16, offsetSectors);
    rig.run(500, 16, () => [REQ_OP.WRITE, rig.pickUnit()]);
    rig.fixture.advanceTime(2000);
    expect(rig.listBios('checksums', REQ_OP.WRITE)).not.toEqual([]);
    rig.readRandomly(1000, 16, offsetSectors);
    expect(rig.listBios('checksums')).toEqual([]);
  });

  it('still serves a write of one sector after its unit has been written back', () => {
    const { fixture } = new Rig(256).fill();
    fixture.writeSectors(1, 1, 3);
    fixture.advanceTime(2000);
    fixture.submitted = [];
    expect(fixture.writeSectors(2, 1, 4)).toBe(ERRNO.OK);
    expect(fixture.submitted.filter(({ area }) => area === 'checksums')).toEqual([]);
  });

  it('serves unwritten blocks in 32 GiB of written regions', () => {
    const rig = new Rig(32 * 1024, { checksumCache: createUnitCacheMemory(64 * MIB) }).fill();
    rig.readRandomly(20_000, 16, BLOCK_SECTORS);
    rig.readRandomly(2000, 16, BLOCK_SECTORS);
    expect(rig.listBios('checksums').length).toBeLessThan(20);
  });

  it('exposes a write that the leg of the read has dropped', () => {
    const rig = new Rig(256, { readPolicy: { kind: 'prefer', leg: 0 } }).fill();
    const { fixture } = rig;
    rig.readRandomly(1000);
    fixture.writeSectors(0, BLOCK_SECTORS, 9);
    fixture.advanceTime(2000);
    at(fixture.legs, 0).overwrite(new Uint8Array(4096).fill(1));
    expect(fixture.read(0)).toBe(ERRNO.OK);
    expect(fixture.readImage(at(fixture.legs, 0), 1)).toEqual(new Uint8Array(512).fill(9));
  });

  it('gives the memory of an idle mirror to a busy one', () => {
    const checksumCache = createUnitCacheMemory(MIB);
    const [idle, busy] = [2048, 512].map((mibs) => new Rig(mibs, { checksumCache }).restart());
    idle?.readRandomly(5000);
    busy?.fixture.advanceTime(1000);
    busy?.readRandomly(5000);
    busy?.readRandomly(1000);
    expect(busy?.listBios('checksums')).toEqual([]);
    idle?.readRandomly(1000);
    expect(idle?.listBios('checksums').length).toBeGreaterThan(400);
  });
});

describe('scattered writes to 8 GiB of hard disks', () => {
  const WRITES = 6000;

  /** Writes with a flush after every 20 requests. Returns the checksum requests per write on each leg. */
  function writeScattered(rig: Rig): number {
    rig.run(WRITES, 16, (i) => (i % 20 === 0 ? [REQ_OP.FLUSH, 0] : [REQ_OP.WRITE, rig.pickUnit()]));
    return rig.listBios('checksums').length / WRITES / 2;
  }

  it('cost each leg less than a tenth of a request for their checksums', () => {
    const rig = new Rig(8192).fill().addHardDisks();
    expect(writeScattered(rig)).toBeLessThan(0.1);
    rig.fixture.advanceTime(2000, 1);
    expect(rig.fixture.mirror.checksums?.hasPending).toBe(false);
  });

  it('have their checksums stored more often if the dirty regions are limited', () => {
    const rig = new Rig(8192, { maxDirty: 64 * MIB }).fill().addHardDisks();
    expect(writeScattered(rig)).toBeGreaterThan(0.2);
  });
});

it('writes no checksums between two first writes, so that a file keeps its holes', () => {
  const rig = new Rig(256).restart();
  rig.run(2, 1, (i) => [REQ_OP.WRITE, i * 4 * UNIT_DATA_SECTORS]);
  rig.fixture.advanceTime(2000);
  const writes = rig.listBios('checksums', REQ_OP.WRITE);
  expect(writes.map(({ sectors }) => sectors)).toEqual([8, 8, 8, 8]);
});

it('leaves a reader three quarters of its speed while hard disks are being zeroed', () => {
  const rig = new Rig(64 * 1024, {}, true);
  const { fixture } = rig;
  const measureMs = (): number =>
    rig.run(2000, 1, (i) => [REQ_OP.READ, ((i * 37) % 64) * 2 * BLOCK_SECTORS]);
  fixture.writeSectors(0, MIB_SECTORS, 1);
  // The legs take the time for the zeros, but need not store them.
  for (const device of fixture.legs) {
    const execute = device.submit.bind(device);
    device.submit = (bio): void => {
      if (bio.op === REQ_OP.WRITE_ZEROES) fixture.loop.defer(Object.assign(bio, { error: 0 }));
      else execute(bio);
    };
  }
  fixture.mirrorOptions = { ...fixture.mirrorOptions, resyncRate: { min: 1, max: 1 } };
  rig.restart().addHardDisks();
  const aloneMs = measureMs();
  fixture.mirror.throttle.limits = { min: 4 * MIB, max: Infinity };
  fixture.advanceTime(10_000, 1);
  const before = fixture.mirror.zeroing.progress()?.doneBytes ?? NaN;
  expect(aloneMs / measureMs()).toBeGreaterThan(0.75);
  expect(fixture.mirror.zeroing.progress()?.doneBytes).toBeGreaterThan(before);
});
