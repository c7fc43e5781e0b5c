// Tests HoleMap, which finds the holes of a leg file with lseek(2). HoleMap caches each data extent
// instead of querying once per region, because on tmpfs every SEEK_HOLE scans all pages up to the
// next hole.
import { REQ_OP } from '../../../core/block/op.ts';
import { Extent, EXTENT_FLAG } from '../../../core/block/extent.ts';
import { HoleMap } from '../../../daemon/os/hole-map.ts';
import { SEEK, type SystemCalls } from '../../../daemon/os/syscalls.ts';

const FILE_BYTES = 1000 * 512;

/**
 * Implements lseek(2) for a file of 1000 sectors with one hole, initially sectors 600 to 699, and
 * counts the calls.
 */
class FakeKernel {
  lseekCalls = 0;
  hole = { from: 600 * 512, to: 700 * 512 };
  readonly calls = {
    lseek: (_fd: number, offset: number, whence: number): number => {
      this.lseekCalls += 1;
      const { from, to } = this.hole;
      const isInHole = offset >= from && offset < to;
      if (whence === SEEK.END) return FILE_BYTES;
      if (whence === SEEK.DATA) return isInHole ? to : offset;
      if (isInHole) return offset;
      return offset < from ? from : FILE_BYTES;
    },
  } satisfies Partial<Record<keyof SystemCalls, unknown>> as unknown as SystemCalls;
}

/**
 * Returns the length in sectors and the flags of the extent that starts at `sector`. The length is
 * limited to `sectors`.
 */
function queryAllocation(
  map: HoleMap,
  kernel: FakeKernel,
  sector: number,
  sectors: number,
): readonly number[] {
  const run = new Extent();
  map.getAllocation(kernel.calls, 3, sector, sectors, run);
  return [run.sectors, run.flags];
}

const HOLE = EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO;

it('queries a data extent once, and reports where each extent ends', () => {
  const [map, kernel] = [new HoleMap(), new FakeKernel()];
  for (let sector = 0; sector < 600; sector += 8) {
    expect(queryAllocation(map, kernel, sector, 8)).toEqual([8, EXTENT_FLAG.DATA]);
  }
  expect(kernel.lseekCalls).toBe(2);
  expect(queryAllocation(map, kernel, 596, 8)).toEqual([4, EXTENT_FLAG.DATA]);
  expect(queryAllocation(map, kernel, 600, 8)).toEqual([8, HOLE]);
  expect(queryAllocation(map, kernel, 696, 8)).toEqual([4, HOLE]);
  expect(queryAllocation(map, kernel, 700, 300)).toEqual([300, EXTENT_FLAG.DATA]);
});

it('does not cache holes, because any write may fill them', () => {
  const [map, kernel] = [new HoleMap(), new FakeKernel()];
  expect(queryAllocation(map, kernel, 600, 8)).toEqual([8, HOLE]);
  kernel.hole = { from: 608 * 512, to: 700 * 512 };
  map.beginOp(REQ_OP.WRITE);
  map.endOp(REQ_OP.WRITE);
  expect(queryAllocation(map, kernel, 600, 8)).toEqual([8, EXTENT_FLAG.DATA]);
});

it('reports data without calling lseek while a write may hold the lock of the inode', () => {
  const [map, kernel] = [new HoleMap(), new FakeKernel()];
  map.beginOp(REQ_OP.WRITE);
  expect(queryAllocation(map, kernel, 600, 8)).toEqual([8, EXTENT_FLAG.DATA]);
  expect(kernel.lseekCalls).toBe(0);
  map.endOp(REQ_OP.WRITE);
  expect(queryAllocation(map, kernel, 600, 8)).toEqual([8, HOLE]);
});

it.each([REQ_OP.DISCARD, REQ_OP.WRITE_ZEROES])(
  'drops the cached data extent after operation %i, which may punch a hole',
  (op) => {
    const [map, kernel] = [new HoleMap(), new FakeKernel()];
    expect(queryAllocation(map, kernel, 0, 8)).toEqual([8, EXTENT_FLAG.DATA]);
    kernel.hole = { from: 0, to: 8 * 512 };
    map.beginOp(op);
    map.endOp(op);
    expect(queryAllocation(map, kernel, 0, 8)).toEqual([8, HOLE]);
  },
);
