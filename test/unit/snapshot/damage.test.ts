// Tests the snapshot layer with a store that is corrupt, forged, failing or read-only.
import { crc32c } from '../../../core/base/crc32c.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { MAX_CHECKPOINTS } from '../../../core/snapshot/checkpoints.ts';
import {
  decodeHeader,
  encodeHeader,
  HEADER_BYTES,
  type Header,
} from '../../../core/snapshot/header.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { computeLayout, getHeaderSector, type Layout } from '../../../core/snapshot/layout.ts';
import { CHUNK_SECTORS, makeId, SnapshotFixture } from '../../support/fakes/snapshot-layer.ts';

/** A layer with the bookmark `mark`, and the snapshot `mon` in which chunks 0 and 1 hold 1. */
class Populated extends SnapshotFixture {
  readonly layout: Layout;

  constructor() {
    super({ chunks: 200 });
    this.write(0, 1, 2);
    this.create('mark', { kind: 'bookmark' });
    this.create('mon', { purpose: 'policy' });
    this.write(0, 2);
    const geometry = { maxOriginSectors: this.originSectors, endSector: this.disk.sectors };
    this.layout = computeLayout({ ...geometry, chunkSectors: CHUNK_SECTORS });
  }

  getSector(sector: number): Buffer {
    return Buffer.from(this.disk.bytes.buffer, sector * 512, 512);
  }

  getHeader(copy: number): Buffer {
    return this.getSector(getHeaderSector(this.originSectors, copy));
  }

  /** Block 0 holds the flags, block 1 the era map, block 2 the exceptions and block 3 the zero map. */
  getTable(block: number): Buffer {
    return this.getSector(this.layout.tablesSector + block * 8);
  }
}

function sealHeader(header: Buffer): void {
  header.writeUInt32LE(crc32c(header, 12, Math.min(512, header.readUInt32LE(16))), 8);
}

function sealTable(sector: Buffer): void {
  sector.writeUInt32LE(crc32c(sector, 0, 508), 508);
}

describe('a corrupt snapshot store', () => {
  it('loses nothing with one bad header at a time', () => {
    const f = new Populated();
    for (const copy of [0, 1, 0]) {
      f.getHeader(copy).fill(7, 40, 41);
      f.reopen();
    }
    expect([f.names, f.events, f.read('mon', 0)]).toEqual([['#mark', 'mon'], [], [1]]);
  });

  it('starts empty with two bad headers', () => {
    const f = new Populated();
    for (const copy of [0, 1]) f.getHeader(copy).fill(0);
    f.reopen();
    f.create('tue');
    f.write(0, 3);
    f.reopen();
    expect(f.events).toEqual([{ kind: 'checkpoints-dropped', cause: 'store-damaged' }]);
    expect([f.names, f.read('tue', 0)]).toEqual([['tue'], [2]]);
  });

  it.each([
    ['a wrong checksum', 508, 1],
    ['another owner', 496, 1],
    ['another index', 500, 1],
    ['a chunk beyond the end', 0, 200],
    ['a huge era', 8, 2 ** 31],
    ['a range that ends before it starts', 4, 3],
    ['an unknown kind', 16, 3],
  ])('loses only the overwritten chunk if an exception sector has %s', (_, offset, value) => {
    const f = new Populated();
    f.run((done) => f.layer.close(done));
    f.getTable(2).writeUInt32LE(value, offset);
    if (offset !== 508) sealTable(f.getTable(2));
    f.reopen();
    f.create('tue');
    f.reopen();
    expect(f.events).toEqual([{ kind: 'snapshot-store-damaged', name: 'mon', lostBytes: 4096 }]);
    expect(f.names).toEqual(['#mark', 'mon', 'tue']);
    expect([f.read('mon', 0), f.read('mon', 1, 2), f.read('tue', 0)]).toEqual([
      ERRNO.EIO,
      [1, 0],
      [2],
    ]);
  });

  it('loses nothing with a bad sector of the zero map in which no snapshot had zeros', () => {
    const f = new Populated();
    f.run((done) => f.layer.close(done));
    f.getTable(3).fill(0);
    f.reopen();
    expect([f.events, f.read('mon', 0, 3)]).toEqual([[], [1, 1, 0]]);
  });

  it('loses only the chunks of a bad sector of the zero map, even after a crash', () => {
    const f = new Populated();
    for (const chunk of [5, 150]) f.write(chunk, 2);
    f.getTable(3).fill(0);
    f.reopen();
    expect([f.read('mon', 0), f.read('mon', 5), f.read('mon', 150, 2)]).toEqual([
      [1],
      ERRNO.EIO,
      [0, 0],
    ]);
  });

  it('keeps a lost chunk unreadable when a later snapshot has zeros there', () => {
    const f = new Populated();
    f.getTable(2).fill(0);
    f.reopen();
    f.write(0, 0);
    const tue = f.create('tue');
    f.write(0, 3);
    f.run((done) => f.layer.rollback('tue', done));
    f.reopen();
    expect([f.read('mon', 0), f.read('tue', 0)]).toEqual([ERRNO.EIO, [0]]);
    expect(f.listChanges(f.layer.find('mon') ?? tue, tue)).toContain(0);
  });

  it('counts the chunks of a bad era map sector as changed, and keeps the snapshots', () => {
    const f = new Populated();
    f.getTable(1).fill(0);
    f.reopen();
    f.reopen();
    expect(f.events).toEqual([{ kind: 'change-tracking-damaged' }]);
    expect(f.layer.checkpoints.map((checkpoint) => f.listChanges(checkpoint).length)).toEqual([
      124, 124,
    ]);
    f.write(1, 2);
    expect(f.read('mon', 0, 2)).toEqual([1, 1]);
  });

  it('keeps the origin closed if part of the snapshot of an unfinished rollback is lost', () => {
    const f = new Populated();
    f.disk.fault = ({ op, sector }) => (op === REQ_OP.WRITE && sector === 0 ? ERRNO.EIO : 0);
    f.getFailure((done) => f.layer.rollback('mon', done));
    f.disk.fault = () => 0;
    f.getTable(2).fill(0);
    f.reopen();
    expect(f.read(f.layer, 0)).toBe(ERRNO.EBUSY);
    f.run((done) => f.layer.clearIntent(done));
    expect(f.read(f.layer, 0)).toEqual([2]);
  });

  it('is not overwritten if a newer program wrote it', () => {
    const f = new Populated();
    f.getHeader(0).writeUInt32LE(2, 12);
    sealHeader(f.getHeader(0));
    const before = f.disk.bytes.slice();
    const failure = f.getFailure((done) => SnapshotLayer.open(f.options, done));
    expect(failure).toEqual({ code: 'unsupported-version', version: 2 });
    expect(Buffer.compare(f.disk.bytes, before)).toBe(0);
  });

  it('opens and leaves the origin intact with forged metadata that has valid checksums', () => {
    const f = new Populated();
    f.create('tue');
    const image = f.disk.bytes.slice();
    const prng = new Prng(1);
    for (let round = 0; round < 200; round += 1) {
      f.disk.bytes.set(image);
      const isHeader = prng.ratio(2, 3);
      const sector = isHeader ? f.getHeader(0) : f.getTable(prng.below(4));
      sector[isHeader ? prng.between(16, 270) : prng.below(48)] = prng.pick([0, 1, 2, 8, 255]);
      (isHeader ? sealHeader : sealTable)(sector);
      f.reopen();
      expect(f.read(f.layer, 0, 3)).toEqual([2, 1, 0]);
      expect(f.write(1, 3, 3)).toBe(0);
      f.create('new');
    }
  });
});

describe('the header', () => {
  it('has room for the longest lists and names', () => {
    const checkpoints = Array.from({ length: MAX_CHECKPOINTS }, (_, i) => ({
      ...{ id: makeId(i), name: String(i).padStart(64, 'n'), label: 'l'.repeat(32) },
      ...{
        timeMs: 8.64e15,
        kind: 'snapshot' as const,
        era: i + 1,
        sectors: 2 ** 35,
        isHeld: i % 2 === 0,
        purpose: 'undo' as const,
        dropCause: null,
      },
    }));
    const progress = checkpoints
      .slice(0, 64)
      .map(({ id, era }) => ({ endSector: era, checkpointId: id }));
    const header: Header = {
      ...{ sequence: 2 ** 40, owner: 2 ** 32 - 1, chunkSectors: 2048, endSector: 2 ** 36 },
      ...{ originSectors: 2 ** 35, maxOriginSectors: 2 ** 35, formerOriginSectors: 8, checkpoints },
      limitSectors: 2 ** 34,
      intent: { kind: 'incoming', snapshotId: makeId(3), progress },
    };
    const bytes = new Uint8Array(HEADER_BYTES);
    encodeHeader(header, bytes);
    const place = { originSectors: 2 ** 35, lowerSectors: 2 ** 36, logicalBlockSectors: 8 };
    expect(decodeHeader(bytes, place)).toEqual(header);
    // An earlier release writes the same fields, and nothing behind them.
    bytes.fill(0, new DataView(bytes.buffer).getUint32(16, true));
    expect(decodeHeader(bytes, place)).toEqual({
      ...header,
      checkpoints: checkpoints.map(({ purpose: _, ...rest }) => rest),
    });
  });
});

describe('a failing snapshot store', () => {
  function failWrites(f: Populated, first: number, end: number): void {
    f.disk.fault = ({ op, sector }) =>
      op === REQ_OP.WRITE && sector >= first && sector < end ? ERRNO.ENOSPC : 0;
  }

  it('drops the snapshots if the slots cannot be written', () => {
    const f = new Populated();
    failWrites(f, f.layout.slotsSector, f.layout.tablesSector);
    expect(f.write(1, 2)).toBe(0);
    expect(f.events).toMatchObject([{ kind: 'snapshot-dropped', cause: 'store-io-error' }]);
    expect(f.names).toEqual(['#mark', '#mon']);
  });

  it('drops all checkpoints if the tables cannot be written', () => {
    const f = new Populated();
    failWrites(f, f.layout.tablesSector, Infinity);
    expect(f.write(150, 2)).toBe(0);
    expect(f.events.map(({ kind }) => kind)).toEqual(['snapshot-dropped', 'checkpoints-dropped']);
    f.reopen();
    expect(f.names).toEqual([]);
  });

  it('keeps all checkpoints through an outage of the whole device', () => {
    const f = new Populated();
    f.disk.fault = () => ERRNO.EIO;
    for (let i = 0; i < 5; i += 1) expect(f.write(1, 2)).toBe(ERRNO.EIO);
    expect(f.getFailure((done) => f.layer.create(f.makeRequest('x'), done))?.code).toBe('io-error');
    f.disk.fault = () => 0;
    expect(f.write(1, 2)).toBe(0);
    expect([f.names, f.events, f.read('mon', 0, 2)]).toEqual([['#mark', 'mon'], [], [1, 1]]);
  });

  it.each([0, 1, 2])('does not take an outage after %i reads of a start for damage', (good) => {
    const f = new Populated();
    f.run((done) => f.layer.close(() => done({ ok: true, value: null })));
    let reads = 0;
    f.disk.fault = () => ((reads += 1) > good ? ERRNO.EIO : 0);
    const failure = f.getFailure((done) => SnapshotLayer.open(f.options, done));
    expect([failure?.code, f.events]).toEqual(['io-error', []]);
    f.disk.fault = () => 0;
    f.reopen();
    expect([f.names, f.read('mon', 0, 2)]).toEqual([
      ['#mark', 'mon'],
      [1, 1],
    ]);
  });

  it('lets a write replace an unreadable chunk, which snapshots then fail to read', () => {
    const f = new Populated();
    f.disk.fault = ({ op, sector }) => (op === REQ_OP.READ && sector === 8 ? ERRNO.EIO : 0);
    expect(f.write(1, 2)).toBe(0);
    f.disk.fault = () => 0;
    f.reopen();
    expect(f.events).toEqual([{ kind: 'snapshot-chunk-unreadable', sector: 8 }]);
    expect([f.read('mon', 0), f.read('mon', 1)]).toEqual([[1], ERRNO.EIO]);
    const unreadable = { ranges: [{ offsetBytes: 4096, lengthBytes: 4096 }], totalBytes: 4096 };
    expect(f.getFailure((done) => f.layer.rollback('mon', done))).toEqual({
      code: 'unreadable',
      checkpoint: 'mon',
      ...unreadable,
    });
    expect(f.read(f.layer, 0, 2)).toEqual([2, 2]);
    expect(f.run((done) => f.layer.rollback('mon', done, { force: true }))).toEqual(unreadable);
    expect([f.read(f.layer, 0, 2), f.read('mon', 1)]).toEqual([[1, 2], ERRNO.EIO]);
  });

  it('loses only the unreadable chunk among adjacent ones that are copied together', () => {
    const f = new SnapshotFixture();
    f.write(0, 1, 3);
    f.create('mon');
    f.disk.fault = ({ op, sector, sectors }) =>
      op === REQ_OP.READ && sector <= 8 && sector + sectors > 8 ? ERRNO.EIO : 0;
    expect(f.write(0, 2, 3)).toBe(0);
    expect(f.events).toEqual([{ kind: 'snapshot-chunk-unreadable', sector: 8 }]);
    expect([0, 1, 2].map((chunk) => f.read('mon', chunk))).toEqual([[1], ERRNO.EIO, [1]]);
  });

  it('rewrites bad blocks of metadata and free space, but not those of a snapshot', () => {
    const f = new Populated();
    const { slotsSector, tablesSector } = f.layout;
    const header = getHeaderSector(f.originSectors, 1);
    const sectors = [0, header, header + 8, slotsSector, slotsSector + 8, tablesSector + 16];
    expect(sectors.map((sector) => f.layer.findPlace(sector))).toEqual([
      undefined,
      { kind: 'metadata' },
      { kind: 'metadata' },
      { kind: 'snapshot', snapshots: ['mon'], sector: 0 },
      { kind: 'free' },
      { kind: 'metadata' },
    ]);
    for (const sector of sectors) f.getSector(sector).fill(7);
    f.run((done) => f.layer.rewriteBadBlocks([{ sector: 0, sectors: f.disk.sectors }], done));
    expect(sectors.filter((sector) => f.getSector(sector)[0] === 7)).toEqual([0, slotsSector]);
    f.getHeader(0).fill(0);
    f.reopen();
    expect([f.names, f.events]).toEqual([['#mark', 'mon'], []]);
  });

  it('serves its snapshots from a read-only device without writing', () => {
    const f = new Populated();
    Object.assign(f.disk, { limits: { ...f.disk.limits, readOnly: true }, recorded: [] });
    f.reopen();
    expect(f.read('mon', 0)).toEqual([1]);
    expect(f.getFailure((done) => f.layer.dropAll(done))).toEqual({ code: 'read-only' });
    f.run((done) => f.layer.close(done));
    expect(new Set(f.disk.recorded?.map(({ op }) => op))).toEqual(new Set([REQ_OP.READ]));
  });
});

describe('a mirror that abandons several reads in a row', () => {
  function abandonReads({ disk }: SnapshotFixture, count: number): void {
    let remaining = count;
    disk.fault = ({ op, bufferRef }) => {
      if (op !== REQ_OP.READ || remaining === 0) return 0;
      remaining -= 1;
      bufferRef?.pin();
      return ERRNO.TIMED_OUT;
    };
  }

  it('fails neither a first write nor the snapshot that needs the old data', () => {
    const f = new Populated();
    abandonReads(f, 20);
    expect(f.write(1, 3)).toBe(0);
    expect(f.read('mon', 1)).toEqual([1]);
  });

  it('does not fail a rollback', () => {
    const f = new Populated();
    abandonReads(f, 20);
    expect(f.getFailure((done) => f.layer.rollback('mon', done))).toBeNull();
    expect(f.read(f.layer, 0)).toEqual([1]);
  });
});
