/*
 * The checks of the contract of BlockDevice (core/block/device.ts), dmiod's interface for
 * submitting bios (block I/O requests). Each check submits bios through a DeviceHarness, and throws
 * ContractViolation if the device misbehaves. block-device.ts runs the checks as tests.
 *
 * "Block" means the device's logical block, and a sector is 512 bytes. A device's loop is its
 * completion queue, which is separate from the Node.js event loop. The harness verifies that every
 * bio completes exactly once, from that loop and never inside `submit`.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../support/util/prng.ts';
import { sectorsToBytes, isPowerOfTwo, SECTOR_SIZE } from '../../../core/base/units.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { opName, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { expectBytesEqual, expectFilled, randomBytes, ContractViolation } from './harness.ts';
import type { DeviceHarness, TestBio } from './harness.ts';
import { checkModel } from './model.ts';

/**
 * Properties of a device that its queue limits do not describe. They select the applicable checks.
 */
export interface DeviceTraits {
  /** Whether a new device reads as zeros. */
  readonly startsZeroed: boolean;
  /** Whether the factory can also create read-only devices. */
  readonly readOnly: boolean;
  /**
   * Whether `loop.poll` alone completes bios with REQ_FLAG.SYNC, without the Node.js event loop.
   */
  readonly sync: boolean;
}

export interface DeviceCheck {
  readonly name: string;
  /** The trait that a device must have for this check to apply. */
  readonly needs?: keyof DeviceTraits;
  /** Runs the check on a read-only device. */
  readonly onReadOnly?: true;
  /** Throws ContractViolation if the device breaks the contract. */
  run(harness: DeviceHarness, prng: Prng): Promise<void>;
}

/**
 * The size, in blocks, of the area that several checks use. It is small enough for every device.
 */
const SPAN_BLOCKS = 16;

/**
 * Checks the errno of a WRITE, a READ, a FUA write, a FLUSH, and a READ past the end (EIO). The
 * harness verifies that each completes once, from the device's loop.
 */
async function checkCompletesOnce(harness: DeviceHarness, prng: Prng): Promise<void> {
  const sectors = harness.blockSectors * 4;
  const memory = { sectors, bytes: randomBytes(prng, sectors) };
  await harness.expectErrno(ERRNO.OK, 'a WRITE', { op: REQ_OP.WRITE, ...memory });
  await harness.expectErrno(ERRNO.OK, 'a READ', { op: REQ_OP.READ, ...memory });
  await harness.expectErrno(ERRNO.OK, 'a WRITE with FUA', {
    op: REQ_OP.WRITE,
    flags: REQ_FLAG.FUA,
    ...memory,
  });
  await harness.expectErrno(ERRNO.OK, 'a FLUSH', { op: REQ_OP.FLUSH });
  const pastEnd = harness.device.sectors;
  await harness.expectErrno(ERRNO.EIO, 'a READ past the end', {
    op: REQ_OP.READ,
    sector: pastEnd,
    ...memory,
  });
}

/** Checks that a bio of zero sectors succeeds, for every operation that the device supports. */
async function checkEmptyBios(harness: DeviceHarness): Promise<void> {
  const { maxDiscardSectors, maxWriteZeroesSectors } = harness.device.limits;
  const ops = [
    REQ_OP.READ,
    REQ_OP.WRITE,
    ...(maxDiscardSectors > 0 ? [REQ_OP.DISCARD] : []),
    ...(maxWriteZeroesSectors > 0 ? [REQ_OP.WRITE_ZEROES] : []),
  ];
  for (const op of ops) await harness.expectErrno(ERRNO.OK, `an empty ${opName(op)}`, { op });
}

/**
 * Submits 500 reads, writes and flushes at once, and checks the errno of each, but not the data.
 */
async function checkManyInFlight(harness: DeviceHarness, prng: Prng): Promise<void> {
  const bios: TestBio[] = [];
  const bytes = randomBytes(prng, harness.blockSectors);
  for (let i = 0; i < 500; i += 1) {
    const sector = (i % SPAN_BLOCKS) * harness.blockSectors;
    const op = i % 7 === 0 ? REQ_OP.FLUSH : i % 2 === 0 ? REQ_OP.WRITE : REQ_OP.READ;
    const target = op === REQ_OP.READ ? new Uint8Array(bytes.length) : bytes;
    const fields =
      op === REQ_OP.FLUSH ? { op } : { op, sector, sectors: harness.blockSectors, bytes: target };
    bios.push(harness.submit(harness.createBio(fields)));
  }
  await harness.drain();
  for (const bio of bios) {
    if (bio.error !== ERRNO.OK)
      throw new ContractViolation(`a ${opName(bio.op)} completed with errno ${bio.error}`);
  }
}

/**
 * Checks that the completion callback (endIo) can resubmit the bio that has just completed, until
 * that bio has run 20 times.
 */
async function checkResubmitFromEndIo(harness: DeviceHarness): Promise<void> {
  const bio = harness.createBio({
    op: REQ_OP.READ,
    sectors: harness.blockSectors,
    bytes: new Uint8Array(sectorsToBytes(harness.blockSectors)),
  });
  const originalOwner = bio.owner;
  bio.owner = {
    endIo: (completed) => {
      originalOwner.endIo(completed);
      if (bio.submitCount < 20) harness.submit(bio);
    },
  };
  harness.submit(bio);
  await harness.drain();
  if (bio.completionCount !== 20)
    throw new ContractViolation(`a bio submitted 20 times completed ${bio.completionCount} times`);
}

/** Writes up to 300 different blocks concurrently, then reads them concurrently and compares. */
async function checkConcurrentWrites(harness: DeviceHarness, prng: Prng): Promise<void> {
  const sectors = harness.blockSectors;
  const count = Math.floor(harness.device.sectors / sectors);
  const contents = Array.from({ length: Math.min(count, 300) }, () => randomBytes(prng, sectors));
  contents.forEach((bytes, i) => {
    harness.submit(harness.createBio({ op: REQ_OP.WRITE, sector: i * sectors, sectors, bytes }));
  });
  await harness.drain();
  const read = contents.map(() => new Uint8Array(sectorsToBytes(sectors)));
  read.forEach((bytes, i) => {
    harness.submit(harness.createBio({ op: REQ_OP.READ, sector: i * sectors, sectors, bytes }));
  });
  await harness.drain();
  read.forEach((bytes, i) =>
    expectBytesEqual(bytes, contents[i] ?? new Uint8Array(0), `block ${i} of many in flight`),
  );
}

/**
 * Submits 60 overlapping writes at once, each filled with its own byte value. Checks that each
 * sector then holds the data of exactly one write that covered it, or the initial data if none did.
 */
export async function checkOverlappingWrites(harness: DeviceHarness, prng: Prng): Promise<void> {
  const block = harness.blockSectors;
  const span = SPAN_BLOCKS * block;
  const background = new Uint8Array(sectorsToBytes(span)).fill(0xee);
  await harness.expectErrno(0, 'a WRITE', { op: REQ_OP.WRITE, sectors: span, bytes: background });
  const covered = new Map<number, Set<number>>();
  for (let tag = 1; tag <= 60; tag += 1) {
    const first = prng.below(SPAN_BLOCKS);
    const blocks = prng.between(1, SPAN_BLOCKS - first);
    const bytes = new Uint8Array(sectorsToBytes(blocks * block)).fill(tag);
    for (let i = first; i < first + blocks; i += 1) {
      covered.set(i, (covered.get(i) ?? new Set()).add(tag));
    }
    harness.submit(
      harness.createBio({
        op: REQ_OP.WRITE,
        sector: first * block,
        sectors: blocks * block,
        bytes,
      }),
    );
  }
  await harness.drain();
  const read = new Uint8Array(background.length);
  await harness.expectErrno(0, 'a READ', { op: REQ_OP.READ, sectors: span, bytes: read });
  for (let sector = 0; sector < span; sector += 1) {
    const bytes = read.subarray(sectorsToBytes(sector), sectorsToBytes(sector + 1));
    const tag = bytes[0] ?? 0;
    expectFilled(bytes, tag, `sector ${sector} under overlapping writes`);
    const tags = covered.get(Math.floor(sector / block)) ?? new Set([0xee]);
    if (!tags.has(tag))
      throw new ContractViolation(`sector ${sector} holds ${tag}, which no write stored there`);
  }
}

/**
 * Copies `bytes` into segments of random whole-block lengths. Each segment has its own buffer, with
 * up to two sectors of 0xa5 guard bytes before the data and one after.
 */
function randomVecs(prng: Prng, harness: DeviceHarness, bytes: Uint8Array): BioVec[] {
  const vecs: BioVec[] = [];
  let position = 0;
  while (position < bytes.length) {
    const remainingBlocks = (bytes.length - position) / SECTOR_SIZE / harness.blockSectors;
    const length = sectorsToBytes(prng.between(1, remainingBlocks) * harness.blockSectors);
    const margin = prng.below(3) * SECTOR_SIZE;
    const page = new Uint8Array(margin + length + SECTOR_SIZE).fill(0xa5);
    page.set(bytes.subarray(position, position + length), margin);
    vecs.push(new BioVec(page, margin, length));
    position += length;
  }
  return vecs;
}

/** Returns the concatenated data of the segments. */
function joinVecs(vecs: readonly BioVec[]): Uint8Array {
  const length = vecs.reduce((sum, vec) => sum + vec.length, 0);
  const bytes = new Uint8Array(length);
  let position = 0;
  for (const { page, offset, length: segmentLength } of vecs) {
    bytes.set(page.subarray(offset, offset + segmentLength), position);
    position += segmentLength;
  }
  return bytes;
}

/**
 * Writes and reads back random ranges through random segment lists. Also checks that a WRITE leaves
 * its segments unchanged, and that a READ does not modify the memory around its segments.
 */
async function checkScatterGather(harness: DeviceHarness, prng: Prng): Promise<void> {
  for (let round = 0; round < 20; round += 1) {
    const sectors = prng.between(1, SPAN_BLOCKS) * harness.blockSectors;
    const sector = prng.below(SPAN_BLOCKS) * harness.blockSectors;
    const bytes = randomBytes(prng, sectors);
    const written = randomVecs(prng, harness, bytes);
    await harness.expectErrno(0, 'a WRITE', { op: REQ_OP.WRITE, sector, sectors, vecs: written });
    expectBytesEqual(joinVecs(written), bytes, 'the memory of a WRITE');
    const read = randomVecs(prng, harness, new Uint8Array(bytes.length));
    await harness.expectErrno(0, 'a READ', { op: REQ_OP.READ, sector, sectors, vecs: read });
    expectBytesEqual(joinVecs(read), bytes, `the segments of round ${round}`);
    for (const { page, offset, length } of read) {
      expectFilled(page.subarray(0, offset), 0xa5, 'the guard bytes before a segment');
      expectFilled(page.subarray(offset + length), 0xa5, 'the guard bytes after a segment');
    }
  }
}

/**
 * Checks that a bio transfers only the number of sectors that it specifies, even if its segments
 * are longer. Such bios occur when a request is split into several bios that share one segment
 * list.
 */
async function checkTransferLength(harness: DeviceHarness, prng: Prng): Promise<void> {
  const sectors = harness.blockSectors * 3;
  const bytes = randomBytes(prng, sectors * 2);
  const vecs = randomVecs(prng, harness, bytes);
  const before = new Uint8Array(sectorsToBytes(sectors * 2)).fill(0x11);
  await harness.expectErrno(0, 'a WRITE', {
    op: REQ_OP.WRITE,
    sectors: sectors * 2,
    bytes: before,
  });
  await harness.expectErrno(0, 'a WRITE', { op: REQ_OP.WRITE, sectors, vecs });
  const read = new Uint8Array(before.length);
  await harness.expectErrno(0, 'a READ', { op: REQ_OP.READ, sectors: sectors * 2, bytes: read });
  const half = before.length / 2;
  expectBytesEqual(read.subarray(0, half), bytes.subarray(0, half), 'the written part');
  expectFilled(read.subarray(half), 0x11, 'the sectors after the WRITE');
  const long = new Uint8Array(before.length).fill(0x22);
  await harness.expectErrno(0, 'a READ', { op: REQ_OP.READ, sectors, bytes: long });
  expectFilled(long.subarray(half), 0x22, 'the buffer beyond the length of a READ');
}

/**
 * Checks that a READ, WRITE, DISCARD or WRITE_ZEROES that extends past the end fails with EIO. If
 * the device stores data, also checks that the last block is unchanged.
 */
async function checkBounds(harness: DeviceHarness, prng: Prng): Promise<void> {
  const { device, blockSectors: block } = harness;
  const last = device.sectors - (device.sectors % block) - block;
  const bytes = randomBytes(prng, block);
  await harness.expectErrno(ERRNO.OK, 'a WRITE of the last block', {
    op: REQ_OP.WRITE,
    sector: last,
    sectors: block,
    bytes,
  });
  const twoBlocks = randomBytes(prng, block * 2);
  for (const op of [REQ_OP.READ, REQ_OP.WRITE]) {
    for (const sector of [last, device.sectors, device.sectors * 2, 2 ** 44]) {
      const bio = { op, sector, sectors: block * 2, bytes: twoBlocks };
      await harness.expectErrno(ERRNO.EIO, `a ${opName(op)} past the end at ${sector}`, bio);
    }
  }
  for (const op of [REQ_OP.DISCARD, REQ_OP.WRITE_ZEROES]) {
    const bio = { op, sector: last, sectors: block * 2 };
    await harness.expectErrno(ERRNO.EIO, `a ${opName(op)} past the end`, bio);
  }
  const read = new Uint8Array(bytes.length);
  await harness.expectErrno(0, 'a READ', {
    op: REQ_OP.READ,
    sector: last,
    sectors: block,
    bytes: read,
  });
  expectBytesEqual(read, bytes, 'the last block after bios past the end');
}

/**
 * Checks that reads with a misaligned start or length fail with EINVAL. Does nothing if a block is
 * one sector, because no bio can then be misaligned.
 */
async function checkAlignment(harness: DeviceHarness): Promise<void> {
  const block = harness.blockSectors;
  if (block === 1) return;
  const bytes = new Uint8Array(sectorsToBytes(block));
  for (const [sector, sectors] of [
    [1, block],
    [block, block - 1],
    [0, 1],
  ] as const) {
    await harness.expectErrno(ERRNO.EINVAL, `a READ of ${sectors} sectors at ${sector}`, {
      op: REQ_OP.READ,
      sector,
      sectors,
      bytes,
    });
  }
}

/**
 * Checks that the device declares itself read-only, fails WRITE, DISCARD and WRITE_ZEROES with
 * EROFS, accepts FLUSH, and returns the same data afterwards.
 */
async function checkReadOnly(harness: DeviceHarness, prng: Prng): Promise<void> {
  const sectors = harness.blockSectors;
  const before = new Uint8Array(sectorsToBytes(sectors));
  if (!harness.device.limits.readOnly)
    throw new ContractViolation('the queue limits do not declare the device read-only');
  await harness.expectErrno(ERRNO.OK, 'a READ', { op: REQ_OP.READ, sectors, bytes: before });
  await harness.expectErrno(ERRNO.EROFS, 'a WRITE', {
    op: REQ_OP.WRITE,
    sectors,
    bytes: randomBytes(prng, sectors),
  });
  await harness.expectErrno(ERRNO.EROFS, 'a DISCARD', { op: REQ_OP.DISCARD, sectors });
  await harness.expectErrno(ERRNO.EROFS, 'a WRITE_ZEROES', { op: REQ_OP.WRITE_ZEROES, sectors });
  await harness.expectErrno(ERRNO.OK, 'a FLUSH', { op: REQ_OP.FLUSH });
  const after = new Uint8Array(before.length);
  await harness.expectErrno(ERRNO.OK, 'a READ', { op: REQ_OP.READ, sectors, bytes: after });
  expectBytesEqual(after, before, 'a read-only device after writes');
}

/**
 * Checks DISCARD and WRITE_ZEROES without flags, with NOUNMAP and with FUA. The queue limits
 * determine whether the operation succeeds or fails with EOPNOTSUPP, and whether a discarded range
 * must read as zeros. The surrounding blocks must never change.
 */
async function checkZeroing(harness: DeviceHarness, prng: Prng): Promise<void> {
  const { limits } = harness.device;
  const block = harness.blockSectors;
  const sectors = block * 12;
  for (const op of [REQ_OP.DISCARD, REQ_OP.WRITE_ZEROES]) {
    for (const flags of [REQ_FLAG.NONE, REQ_FLAG.NOUNMAP, REQ_FLAG.FUA]) {
      const label = `a ${opName(op)} with flags ${flags}`;
      const bytes = randomBytes(prng, sectors);
      await harness.expectErrno(0, 'a WRITE', { op: REQ_OP.WRITE, sectors, bytes });
      const max = op === REQ_OP.DISCARD ? limits.maxDiscardSectors : limits.maxWriteZeroesSectors;
      const fields = { op, flags, sector: block * 3, sectors: block * 5 };
      await harness.expectErrno(max === 0 ? ERRNO.EOPNOTSUPP : ERRNO.OK, label, fields);
      const expectsZeros = max > 0 && (op === REQ_OP.WRITE_ZEROES || limits.discardZeroes);
      const isUndefined = op === REQ_OP.DISCARD && max > 0 && !limits.discardZeroes;
      const read = new Uint8Array(bytes.length);
      await harness.expectErrno(0, 'a READ', { op: REQ_OP.READ, sectors, bytes: read });
      const [from, to] = [sectorsToBytes(block * 3), sectorsToBytes(block * 8)];
      if (expectsZeros) bytes.fill(0, from, to);
      if (isUndefined) bytes.set(read.subarray(from, to), from);
      expectBytesEqual(read, bytes, `the device after ${label}`);
    }
  }
}

/**
 * Checks that the queue limits are valid, and that bios of the maximum size and segment count work.
 */
async function checkQueueLimits(harness: DeviceHarness, prng: Prng): Promise<void> {
  const { limits, sectors: deviceSectors } = harness.device;
  const block = harness.blockSectors;
  if (!isPowerOfTwo(limits.logicalBlockSize) || limits.logicalBlockSize < SECTOR_SIZE) {
    throw new ContractViolation(`invalid logical block size of ${limits.logicalBlockSize} bytes`);
  }
  if (limits.maxSectors < block || limits.maxSectors % block !== 0) {
    throw new ContractViolation(
      `maxSectors ${limits.maxSectors} is not a positive multiple of ${block}`,
    );
  }
  if (limits.maxSegments < 1) throw new ContractViolation('maxSegments is less than 1');
  const sectors = Math.min(limits.maxSectors, deviceSectors - (deviceSectors % block));
  await harness.expectErrno(ERRNO.OK, 'a WRITE of maxSectors', {
    op: REQ_OP.WRITE,
    sectors,
    bytes: randomBytes(prng, sectors),
  });
  const segments = Math.min(limits.maxSegments, Math.floor(deviceSectors / block));
  const bytes = randomBytes(prng, segments * block);
  const vecs = Array.from({ length: segments }, (_, i) => {
    return new BioVec(bytes, sectorsToBytes(i * block), sectorsToBytes(block));
  });
  const range = { sectors: segments * block };
  await harness.expectErrno(ERRNO.OK, 'a WRITE of maxSegments', {
    op: REQ_OP.WRITE,
    ...range,
    vecs,
  });
  const read = new Uint8Array(bytes.length);
  await harness.expectErrno(0, 'a READ', { op: REQ_OP.READ, ...range, bytes: read });
  expectBytesEqual(read, bytes, 'the data of a WRITE of maxSegments');
}

/**
 * Checks that calling `loop.poll` is enough to complete bios with REQ_FLAG.SYNC, with the right
 * errno and data. The Node.js event loop does not run meanwhile, because a synchronous caller
 * blocks it.
 */
async function checkSyncPolling(harness: DeviceHarness, prng: Prng): Promise<void> {
  const sectors = harness.blockSectors * 3;
  const written = randomBytes(prng, sectors);
  const read = new Uint8Array(written.length);
  const flags = REQ_FLAG.SYNC;
  const bios = [
    harness.createBio({ op: REQ_OP.WRITE, flags, sectors, bytes: written }),
    harness.createBio({ op: REQ_OP.FLUSH, flags }),
    harness.createBio({ op: REQ_OP.READ, flags, sectors, bytes: read }),
    harness.createBio({ op: REQ_OP.WRITE, flags: flags | REQ_FLAG.FUA, sectors, bytes: written }),
    harness.createBio({
      op: REQ_OP.READ,
      flags,
      sector: harness.device.sectors,
      sectors,
      bytes: read,
    }),
  ];
  for (const bio of bios) {
    harness.submit(bio);
    while (bio.completionCount < bio.submitCount) {
      if (!harness.device.loop.poll())
        throw new ContractViolation(
          `a SYNC ${opName(bio.op)} cannot complete without the event loop`,
        );
    }
    const expected = bio.op === REQ_OP.FLUSH ? ERRNO.OK : bio.sector > 0 ? ERRNO.EIO : ERRNO.OK;
    if (bio.error !== expected) {
      throw new ContractViolation(`a SYNC ${opName(bio.op)} completed with errno ${bio.error}`);
    }
  }
  await harness.drain();
  expectBytesEqual(read, written, 'the data of a SYNC write');
}

/**
 * Checks that the first and last SPAN_BLOCKS blocks of a new device read as zeros. The buffer
 * starts out as 0xff, so the READ must overwrite all of it.
 */
async function checkInitiallyZero(harness: DeviceHarness): Promise<void> {
  const sectors = SPAN_BLOCKS * harness.blockSectors;
  const last = harness.device.sectors - (harness.device.sectors % harness.blockSectors) - sectors;
  for (const sector of [0, last]) {
    const bytes = new Uint8Array(sectorsToBytes(sectors)).fill(0xff);
    await harness.expectErrno(0, 'a READ', { op: REQ_OP.READ, sector, sectors, bytes });
    expectFilled(bytes, 0, `${sectors} sectors at ${sector} before any write`);
  }
}

/** All checks. checks.test.ts refers to them by name. */
export const CHECKS: readonly DeviceCheck[] = [
  { name: 'reads zeros before any write', needs: 'startsZeroed', run: checkInitiallyZero },
  { name: 'completes each bio once, from the loop', run: checkCompletesOnce },
  { name: 'completes 500 concurrent bios', run: checkManyInFlight },
  { name: 'accepts a bio that is resubmitted from endIo', run: checkResubmitFromEndIo },
  {
    name: 'stores concurrent writes to different blocks',
    run: checkConcurrentWrites,
  },
  {
    name: 'does not tear sectors under overlapping writes',
    run: checkOverlappingWrites,
  },
  {
    name: 'transfers data through arbitrary segment lists',
    run: checkScatterGather,
  },
  { name: 'transfers only the requested sectors', run: checkTransferLength },
  { name: 'completes a bio of zero sectors successfully', run: checkEmptyBios },
  {
    name: 'rejects I/O that is past the end or not aligned to the logical block size',
    run: async (harness, prng) => {
      await checkBounds(harness, prng);
      await checkAlignment(harness);
    },
  },
  {
    name: 'rejects writes when read-only',
    needs: 'readOnly',
    onReadOnly: true,
    run: checkReadOnly,
  },
  {
    name: 'zeroes and discards as its queue limits declare',
    run: checkZeroing,
  },
  { name: 'accepts the largest bios that its queue limits allow', run: checkQueueLimits },
  { name: 'completes SYNC bios without the event loop', needs: 'sync', run: checkSyncPolling },
  { name: 'matches a model under random I/O', run: checkModel },
];
