// Tests verified discards on fake disks that differ in what they return for discarded sectors.
import { ERRNO } from '../../../../core/base/errno.ts';
import { sectorsToBytes } from '../../../../core/base/units.ts';
import { Bio } from '../../../../core/block/bio.ts';
import { REQ_OP, type ReqOp } from '../../../../core/block/op.ts';
import { VerifiedDiscards } from '../../../../daemon/host/files/verified-discard.ts';
import type { DiscardingDisk } from '../../../../daemon/host/files/verified-discard.ts';
import { createManualLoop, runUntilIdle } from '../../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../../support/fakes/memory-device.ts';
import { SEED } from '../../../support/long-run.ts';
import { Prng } from '../../../support/util/prng.ts';

const MIB_SECTORS = 2048;
const DISK_SECTORS = 12 * MIB_SECTORS;
const OLD_BYTE = 7;

/** Changes the content of a disk as a discard of the bytes [start, end) would. */
type DiscardEffect = (bytes: Uint8Array, start: number, end: number) => unknown;

const EFFECTS = {
  zeros: (bytes, start, end) => bytes.fill(0, start, end),
  'the old data': () => undefined,
  'other data': (bytes, start, end) => bytes.fill(0xff, start, end),
  'zeros only for whole units of 256 KiB': (bytes, start, end) =>
    bytes.fill(0, Math.ceil(start / 2 ** 18) * 2 ** 18, end - (end % 2 ** 18)),
  'zeros except for scattered bytes': (bytes, start, end) => {
    bytes.fill(0, start, end);
    for (let at = end - 1; at >= start; at -= 300_001) bytes[at] = 1;
  },
} satisfies Record<string, DiscardEffect>;

class FakeDisk implements DiscardingDisk {
  readonly memory = new MemoryDevice({ loop: createManualLoop(), sectors: DISK_SECTORS });
  readonly discards = new VerifiedDiscards(this);
  readonly onDiscardsEnded = (): void => void (this.endedCount += 1);
  readonly results: number[] = [];
  endedCount = 0;
  discardCount = 0;
  discardErrno: number = ERRNO.OK;
  private readonly effect: DiscardEffect;

  constructor(effect: DiscardEffect) {
    this.effect = effect;
    this.memory.bytes.fill(OLD_BYTE);
    this.memory.recorded = [];
  }

  discard(sector: number, sectors: number, done: (errno: number) => void): void {
    this.discardCount += 1;
    if (this.discardErrno === ERRNO.OK)
      this.effect(this.memory.bytes, sectorsToBytes(sector), sectorsToBytes(sector + sectors));
    this.memory.loop.defer({ complete: () => done(this.discardErrno) });
  }

  submit(bio: Bio): void {
    this.memory.submit(bio);
  }

  onZeroed(_: Bio, errno: number): void {
    this.results.push(errno);
  }

  /** Submits all ranges at once, and waits for them. */
  trim(...ranges: readonly (readonly [sector: number, sectors: number])[]): void {
    for (const [sector, sectors] of ranges)
      this.discards.submit(Object.assign(new Bio(), { op: REQ_OP.DISCARD, sector, sectors }));
    runUntilIdle(this.memory.loop);
  }

  countSectors(wanted: ReqOp): number {
    const bios = (this.memory.recorded ?? []).filter(({ op }) => op === wanted);
    return bios.reduce((sum, { sectors }) => sum + sectors, 0);
  }

  /** Returns true if exactly these ranges are zero, and the rest still has the old data. */
  isZeroOnlyIn(...ranges: readonly (readonly [sector: number, sectors: number])[]): boolean {
    const expected = Buffer.alloc(this.memory.bytes.length, OLD_BYTE);
    for (const [sector, sectors] of ranges)
      expected.fill(0, sectorsToBytes(sector), sectorsToBytes(sector + sectors));
    return expected.equals(this.memory.bytes);
  }
}

it.each(Object.entries(EFFECTS))(
  `zeroes exactly the requested ranges on a disk that returns %s (seed ${SEED})`,
  (_, effect) => {
    const prng = new Prng(SEED);
    const disk = new FakeDisk(effect);
    const ranges = [1, 200, MIB_SECTORS + 1, 2.5 * MIB_SECTORS].map(
      (sectors, i) => [3 * i * MIB_SECTORS + prng.between(0, 1000), sectors] as const,
    );
    disk.trim(...ranges);
    expect(disk.results).toEqual([0, 0, 0, 0]);
    expect(disk.isZeroOnlyIn(...ranges)).toBe(true);
    expect(disk.discards.transfersInFlight).toBe(0);
  },
);

it('reads the whole range, and writes nothing, on a disk that returns zeros', () => {
  const disk = new FakeDisk(EFFECTS.zeros);
  disk.trim([0, DISK_SECTORS]);
  expect(disk.countSectors(REQ_OP.READ)).toBe(DISK_SECTORS);
  expect(disk.countSectors(REQ_OP.WRITE)).toBe(0);
});

it('writes only the unaligned ends of a range, and keeps discarding', () => {
  const disk = new FakeDisk(EFFECTS['zeros only for whole units of 256 KiB']);
  for (let round = 0; round < 20; round += 1) {
    disk.memory.bytes.fill(OLD_BYTE);
    disk.trim([256, 2 * MIB_SECTORS]);
  }
  expect(disk.countSectors(REQ_OP.WRITE)).toBe(20 * 512);
  expect(disk.endedCount).toBe(0);
});

it('ends the discards of a disk that keeps its data, and still zeroes the waiting ranges', () => {
  const disk = new FakeDisk(EFFECTS['the old data']);
  const ranges = Array.from({ length: 12 }, (_, i) => [i * MIB_SECTORS, MIB_SECTORS] as const);
  disk.trim(...ranges);
  expect(disk.endedCount).toBe(1);
  expect(disk.discardCount).toBe(9);
  expect(disk.isZeroOnlyIn([0, DISK_SECTORS])).toBe(true);
});

it('keeps discarding on a disk that ignores small ranges', () => {
  const disk = new FakeDisk(EFFECTS['the old data']);
  disk.trim(...Array.from({ length: DISK_SECTORS / 128 }, (_, i) => [i * 128, 128] as const));
  expect(disk.endedCount).toBe(0);
});

it.each([
  ['EIO', 0],
  ['EOPNOTSUPP', 1],
] as const)('writes zeros if the discard fails with %s', (name, endedCount) => {
  const disk = new FakeDisk(EFFECTS.zeros);
  disk.discardErrno = ERRNO[name];
  disk.trim([8, 3000]);
  expect(disk.results).toEqual([0]);
  expect(disk.isZeroOnlyIn([8, 3000])).toBe(true);
  expect(disk.endedCount).toBe(endedCount);
});

it('overwrites a chunk that cannot be read', () => {
  const disk = new FakeDisk(EFFECTS['the old data']);
  disk.memory.fault = ({ op }) => (op === REQ_OP.READ ? ERRNO.EIO : ERRNO.OK);
  disk.trim([8, 3000]);
  expect(disk.results).toEqual([0]);
  expect(disk.isZeroOnlyIn([8, 3000])).toBe(true);
});

it('fails the bio if the zeros cannot be written', () => {
  const disk = new FakeDisk(EFFECTS['the old data']);
  disk.memory.fault = ({ op }) => (op === REQ_OP.WRITE ? ERRNO.EIO : ERRNO.OK);
  disk.trim([8, 3000]);
  expect(disk.results).toEqual([ERRNO.EIO]);
});
