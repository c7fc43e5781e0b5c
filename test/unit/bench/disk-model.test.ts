// Tests that the benchmark's disk models have the speeds of the disks that they stand for.
import { DiskModel, HARD_DISK, SATA_SSD } from '../../bench/disk-models/disk-model.ts';
import type { DiskKind, DiskRequest } from '../../bench/disk-models/disk-model.ts';
import { Timeline } from '../../bench/disk-models/timeline.ts';
import { Prng } from '../../support/util/prng.ts';

const MIB = 2 ** 20;

type Request = Omit<DiskRequest, 'onDone'>;

const FLUSH: Request = { op: 'flush', offsetBytes: 0, lengthBytes: 0 };

/** Sends the requests to each of `diskCount` disks, `depth` at a time, and returns the virtual time. */
function measureMs(kind: DiskKind, requests: readonly Request[], depth = 1, diskCount = 1): number {
  const disks = Array.from({ length: diskCount }, () => new DiskModel(kind));
  for (const disk of disks) {
    const unsent = [...requests];
    const sendNext = (): void => {
      const request = unsent.shift();
      if (request !== undefined) disk.enqueue({ ...request, onDone: sendNext });
    };
    for (let i = 0; i < depth; i += 1) sendNext();
  }
  const timeline = new Timeline(disks);
  while (timeline.advance());
  return timeline.nowMs;
}

function listSequential(op: Request['op'], count: number): Request[] {
  return Array.from({ length: count }, (_, i) => ({ op, offsetBytes: i * MIB, lengthBytes: MIB }));
}

function listRandomReads(count: number): Request[] {
  const prng = new Prng(1);
  return Array.from({ length: count }, () => {
    const offsetBytes = prng.between(0, Math.floor(HARD_DISK.sizeBytes / MIB) - 1) * MIB;
    return { op: 'read', offsetBytes, lengthBytes: 4096 };
  });
}

it.each(['read', 'write'] as const)('lets a hard disk %s 200 MB/s sequentially', (op) => {
  const mbPerSecond =
    (200 * MIB) / measureMs(HARD_DISK, [...listSequential(op, 200), FLUSH]) / 1000;
  expect(mbPerSecond).toBeCloseTo(200, -1);
});

it('charges a hard disk 13 ms for a random read, and less if it can choose among several', () => {
  const reads = listRandomReads(1000);
  expect(measureMs(HARD_DISK, reads) / reads.length).toBeCloseTo(13, 0);
  expect(measureMs(HARD_DISK, reads, 16) / reads.length).toBeLessThan(10);
});

it('charges a hard disk for cached writes only at the flush', () => {
  const writes = listSequential('write', 10);
  expect(measureMs(HARD_DISK, writes)).toBeLessThan(1);
  expect(measureMs(HARD_DISK, [...writes, FLUSH])).toBeGreaterThan(50);
});

it('writes back adjacent writes with one seek, whatever their order', () => {
  const writes = listSequential('write', 20).toReversed();
  const farRead = { op: 'read', offsetBytes: 2 ** 40, lengthBytes: 512 } as const;
  const transferMs = (20 * MIB) / HARD_DISK.bytesPerMs;
  expect(measureMs(HARD_DISK, [farRead, FLUSH, ...writes, FLUSH]) - transferMs).toBeLessThan(30);
});

it('charges an SSD for a flush only after a write', () => {
  expect(measureMs(SATA_SSD, [FLUSH])).toBe(SATA_SSD.commandMs);
  const write = listSequential('write', 1);
  const flushMs = measureMs(SATA_SSD, [...write, FLUSH]) - measureMs(SATA_SSD, write);
  expect(flushMs).toBeCloseTo(SATA_SSD.flushMs);
});

it('runs two disks in parallel', () => {
  const reads = listRandomReads(10);
  expect(measureMs(HARD_DISK, reads, 1, 2)).toBe(measureMs(HARD_DISK, reads));
});
