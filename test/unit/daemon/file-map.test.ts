// Tests HoleMap, which finds the holes of a leg file, with a fake kernel and on real files.
import { closeSync, fstatSync, ftruncateSync, openSync, write, writeSync } from 'node:fs';
import { join } from 'node:path';
import { setImmediate as turn } from 'node:timers/promises';
import { promisify } from 'node:util';

import { Prng } from '../../support/util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { Extent, EXTENT_FLAG } from '../../../core/block/extent.ts';
import { createHoleMap, HoleMap } from '../../../daemon/host/os/hole-map.ts';
import type { ExtentFinder, FileExtent } from '../../../daemon/host/os/seek-threads.ts';
import { FALLOC_FL, systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const HOLE = EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO;

/** A file of 1000 sectors with one hole, initially sectors 600 to 699. */
class FakeKernel implements ExtentFinder {
  queries = 0;
  isHung = false;
  hole = { from: 600 * 512, to: 700 * 512 };

  find(_fd: number, start: number): FileExtent | null {
    this.queries += 1;
    const { from, to } = this.hole;
    if (this.isHung) return null;
    if (start >= from && start < to) return { isHole: true, endBytes: to };
    return { isHole: false, endBytes: start < from ? from : 1000 * 512 };
  }
}

/** Returns the length in sectors and the flags of the extent that starts at `sector`. */
function query(map: HoleMap, sector: number, sectors: number): readonly [number, number] {
  const run = new Extent();
  map.getAllocation(sector, sectors, run);
  return [run.sectors, run.flags];
}

describe('with a fake kernel', () => {
  let kernel: FakeKernel;
  let map: HoleMap;

  beforeEach(() => {
    kernel = new FakeKernel();
    map = new HoleMap(3, kernel);
  });

  it('queries a data extent once, and reports where each extent ends', () => {
    for (let sector = 0; sector < 600; sector += 8)
      expect(query(map, sector, 8)).toEqual([8, EXTENT_FLAG.DATA]);
    expect(kernel.queries).toBe(1);
    expect(query(map, 596, 8)).toEqual([4, EXTENT_FLAG.DATA]);
    expect(query(map, 600, 8)).toEqual([8, HOLE]);
    expect(query(map, 696, 8)).toEqual([4, HOLE]);
    expect(query(map, 700, 300)).toEqual([300, EXTENT_FLAG.DATA]);
  });

  it('does not cache holes, because any write may fill them', () => {
    expect(query(map, 600, 8)).toEqual([8, HOLE]);
    kernel.hole = { from: 608 * 512, to: 700 * 512 };
    expect(query(map, 600, 8)).toEqual([8, EXTENT_FLAG.DATA]);
  });

  it('reports data only for as long as the kernel does not answer', () => {
    kernel.isHung = true;
    expect(query(map, 600, 8)).toEqual([8, EXTENT_FLAG.DATA]);
    kernel.isHung = false;
    expect(query(map, 600, 8)).toEqual([8, HOLE]);
  });

  it.each([REQ_OP.DISCARD, REQ_OP.WRITE_ZEROES])(
    'drops the cached data extent after operation %i, which may punch a hole',
    (op) => {
      expect(query(map, 0, 8)).toEqual([8, EXTENT_FLAG.DATA]);
      kernel.hole = { from: 0, to: 8 * 512 };
      map.endOp(op);
      expect(query(map, 0, 8)).toEqual([8, HOLE]);
    },
  );
});

describe('on a real file', () => {
  const BLOCKS = 64;
  const BLOCK_SECTORS = 128;
  const BLOCK_BYTES = BLOCK_SECTORS * 512;
  const DATA = Buffer.alloc(BLOCK_BYTES, 1);
  const path = join(createTempDir(), 'leg');
  let fd: number;
  let map: HoleMap;

  beforeEach(() => {
    fd = openSync(path, 'w+');
    ftruncateSync(fd, BLOCKS * BLOCK_BYTES);
    map = createHoleMap(fd, { id: `file ${fstatSync(fd).ctimeMs}`, fsMagic: 0, isDisk: false });
  });

  afterEach(() => closeSync(fd));

  it('reports the missing end of a truncated file as data', () => {
    ftruncateSync(fd, 8 * 512);
    expect(query(map, 0, 100)).toEqual([8, HOLE]);
    expect(query(map, 8, 92)).toEqual([92, EXTENT_FLAG.DATA]);
    expect(query(map, 50, 50)).toEqual([50, EXTENT_FLAG.DATA]);
  });

  it('sees the write of another program', () => {
    expect(query(map, 0, BLOCK_SECTORS)).toEqual([BLOCK_SECTORS, HOLE]);
    writeSync(fd, DATA, 0, BLOCK_BYTES, 0);
    expect(query(map, 0, BLOCK_SECTORS)).toEqual([BLOCK_SECTORS, EXTENT_FLAG.DATA]);
  });

  it('never reports written data as a hole during concurrent writes and discards', async () => {
    const prng = new Prng(1);
    const blocks = new Array<'hole' | 'data' | 'changing'>(BLOCKS).fill('hole');
    const punch = FALLOC_FL.PUNCH_HOLE | FALLOC_FL.KEEP_SIZE;
    const change = async (block: number): Promise<void> => {
      const [isWrite, at] = [prng.ratio(1, 2), block * BLOCK_BYTES];
      blocks[block] = 'changing';
      if (isWrite) await promisify(write)(fd, DATA, 0, BLOCK_BYTES, at);
      else
        await new Promise((done) => systemCalls().fallocateAsync(fd, punch, at, BLOCK_BYTES, done));
      map.endOp(isWrite ? REQ_OP.WRITE : REQ_OP.DISCARD);
      blocks[block] = isWrite ? 'data' : 'hole';
    };
    const changes: Promise<void>[] = [];
    let holesDuringChanges = 0;
    for (let step = 0; step < 2000; step += 1) {
      const block = prng.below(BLOCKS);
      if (blocks[block] !== 'changing') changes.push(change(block));
      const sector = prng.below(BLOCKS * BLOCK_SECTORS);
      const [sectors, flags] = query(map, sector, BLOCKS * BLOCK_SECTORS - sector);
      if (flags === HOLE) {
        const end = Math.ceil((sector + sectors) / BLOCK_SECTORS);
        expect(blocks.slice(Math.floor(sector / BLOCK_SECTORS), end)).not.toContain('data');
        holesDuringChanges += 1;
      }
      if (prng.ratio(1, 3)) await turn();
    }
    await Promise.all(changes);
    expect(holesDuringChanges).toBeGreaterThan(0);

    // The changes may have used up the time budget, which has to grow back first.
    const isHole = (block: number): boolean => query(map, block * BLOCK_SECTORS, 1)[1] === HOLE;
    await pollUntil(() => blocks.every((state, block) => isHole(block) === (state === 'hole')));
  });
});
