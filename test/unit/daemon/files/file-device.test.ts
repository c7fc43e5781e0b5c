/*
 * Tests FileDevice on real files. FileDevice is the block device of the `node` engine, the I/O
 * backend that uses node:fs instead of io_uring. Faults are injected by replacing functions of
 * node:fs and fallocate(2). DeviceHarness submits bios to the device, and its `turn` waits for one
 * event loop iteration.
 */

import fs from 'node:fs';
import { join } from 'node:path';
import { ERRNO, toSyncError } from '../../../../core/base/errno.ts';
import { Prng } from '../../../support/util/prng.ts';
import { sectorsToBytes } from '../../../../core/base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import { openFileDevice } from '../../../../daemon/host/files/open-file.ts';
import type { FileDevice } from '../../../../daemon/host/files/file-device.ts';
import { createNodeLoop } from '../../../../daemon/host/os/timing.ts';
import { FALLOC_FL, systemCalls, type SystemCalls } from '../../../../daemon/host/os/syscalls.ts';
import { DeviceHarness } from '../../conformance/harness.ts';
import { checkOverlappingWrites } from '../../conformance/checks.ts';
import { selectChecks, runCheck } from '../../conformance/block-device.ts';
import type { DeviceFactory } from '../../conformance/block-device.ts';
import { needs } from '../../../support/capabilities.ts';
import { SEED } from '../../../support/long-run.ts';
import { collectGarbage } from '../../../support/util/allocations.ts';
import { submitBio } from '../../../support/util/submit-bio.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';

const SECTORS = 1024;
const directory = createTempDir();
let fileCount = 0;

const PUNCH = FALLOC_FL.PUNCH_HOLE | FALLOC_FL.KEEP_SIZE;
const ZERO_RANGE = FALLOC_FL.ZERO_RANGE | FALLOC_FL.KEEP_SIZE;

/**
 * Creates a new file of SECTORS sectors and opens it. `syscalls` replaces the real system calls.
 */
async function openNew(syscalls?: SystemCalls): Promise<FileDevice> {
  fileCount += 1;
  return openFileDevice(join(directory, `leg-${fileCount}.img`), {
    loop: createNodeLoop(),
    readOnly: false,
    exclusive: true,
    create: { sizeBytes: sectorsToBytes(SECTORS) },
    ...(syscalls === undefined ? {} : { syscalls }),
  });
}

/**
 * Returns the real system calls, except that fallocate fails with EOPNOTSUPP for the modes in
 * `unsupported`. The mode of every fallocate call is appended to `modes`.
 */
function syscallsWithout(unsupported: readonly number[], modes: number[] = []): SystemCalls {
  const real = systemCalls();
  return {
    ...real,
    fallocateAsync: (fd, mode, offset, length, done) => {
      modes.push(mode);
      if (unsupported.includes(mode)) setImmediate(done, ERRNO.EOPNOTSUPP);
      else real.fallocateAsync(fd, mode, offset, length, done);
    },
  };
}

type AnyCall = (...args: unknown[]) => unknown;

/** The functions of node:fs that tests replace. They are restored after each test. */
const MOCKED_CALLS = ['read', 'write', 'readv', 'writev', 'fdatasync'] as const;
type Calls = Record<(typeof MOCKED_CALLS)[number], AnyCall>;
const calls = fs as unknown as Calls;
const real = Object.fromEntries(MOCKED_CALLS.map((name) => [name, calls[name]])) as Calls;

afterEach(() => {
  Object.assign(fs, real);
});

describe('transfers', () => {
  /** Opens a new device for one check of the generic block device suite. */
  const file: DeviceFactory = async () => {
    const device = await openNew();
    return { device, close: () => device.close() };
  };
  const supports = { startsZeroed: true, readOnly: false, sync: false };

  /**
   * Makes reads and writes transfer only a random part of their data. One in four non-vectored
   * calls fails with EINTR instead.
   */
  function injectShortTransfers(prng: Prng): void {
    const interrupted = (): Error =>
      Object.assign(new Error('EINTR'), { errno: -4, code: 'EINTR' });
    for (const name of ['read', 'write'] as const) {
      calls[name] = (...args) => {
        const [fd, page, offset, length, position, done] = args;
        if (prng.ratio(1, 4)) setImmediate(done as AnyCall, interrupted());
        else real[name](fd, page, offset, prng.between(1, length as number), position, done);
      };
    }
    for (const name of ['readv', 'writev'] as const) {
      calls[name] = (fd, views, ...rest) => {
        const pieces = views as Uint8Array[];
        const fullCount = prng.below(pieces.length);
        const parts = pieces.slice(0, fullCount);
        const last = pieces[fullCount];
        if (last !== undefined) parts.push(last.subarray(0, prng.between(1, last.length)));
        return real[name](fd, parts, ...rest);
      };
    }
  }

  // Skip the check of overlapping writes, because two short writes may interleave within a sector.
  const checks = selectChecks(supports).filter(({ run }) => run !== checkOverlappingWrites);
  for (const check of checks) {
    it(`${check.name}, with short transfers (seed ${SEED})`, async () => {
      injectShortTransfers(new Prng(SEED));
      await expect(runCheck(check, file)).resolves.toBeUndefined();
    });
  }

  describe('with RWF_NOWAIT', () => {
    needs('nonblocking reads');

    it('read a cached block without the thread pool', async () => {
      const device = await openNew();
      const block = new Uint8Array(4096).fill(5);
      expect(await submitBio(device, REQ_OP.WRITE, { sector: 8, bytes: block })).toBe(ERRNO.OK);
      const error = Object.assign(new Error('injected'), { errno: -ERRNO.EIO });
      calls.read = (...args) => setImmediate(args[5] as AnyCall, error);
      const bytes = new Uint8Array(4096);
      expect(await submitBio(device, REQ_OP.READ, { sector: 8, bytes })).toBe(ERRNO.OK);
      expect(bytes).toEqual(block);
      await device.close();
    });
  });

  it('read past the cache in the background, and do not let the cache hide a medium error', async () => {
    const device = await openNew();
    const bytes = new Uint8Array(4096).fill(1);
    expect(await submitBio(device, REQ_OP.WRITE, { bytes })).toBe(0);
    calls.read = (fd, ...args) => {
      if (fd !== device.fd) setImmediate(args.at(-1) as AnyCall, { errno: -ERRNO.ENODATA });
      else real.read(fd, ...args);
    };
    const flags = REQ_FLAG.BACKGROUND;
    expect(await submitBio(device, REQ_OP.READ, { flags, bytes })).toBe(ERRNO.ENODATA);
    expect(await submitBio(device, REQ_OP.READ, { bytes })).toBe(0);
    await device.close();
  });

  it('fail with SECTORS_MISSING for a READ past the end of a truncated file', async () => {
    const device = await openNew();
    fs.truncateSync(device.name, 4096);
    const harness = new DeviceHarness(device);
    const bytes = new Uint8Array(8192);
    await harness.expectErrno(ERRNO.OK, 'a READ before the new end', {
      op: REQ_OP.READ,
      sectors: 8,
      bytes,
    });
    const across = { op: REQ_OP.READ, sector: 4, sectors: 8, bytes };
    await harness.expectErrno(ERRNO.SECTORS_MISSING, 'a READ across the new end', across);
    await device.close();
  });

  it('report a file as deleted once its last link is gone, unless it was opened without links', async () => {
    const device = await openNew();
    fs.linkSync(device.name, `${device.name}.twin`);
    fs.unlinkSync(device.name);
    expect(device.isDeleted()).toBe(false);
    fs.unlinkSync(`${device.name}.twin`);
    expect(device.isDeleted()).toBe(true);
    const options = { loop: createNodeLoop(), readOnly: false, exclusive: false };
    const unlinked = await openFileDevice(`/proc/self/fd/${device.fd}`, options);
    expect(unlinked.isDeleted()).toBe(false);
    await unlinked.close();
    await device.close();
    expect(device.isDeleted()).toBe(false);
  });

  it.each([
    ['fail if a call keeps returning EINTR', ERRNO.EINTR],
    ['report ENOSPC', ERRNO.ENOSPC],
  ])('%s', async (_, errno) => {
    const error = Object.assign(new Error('injected'), { errno: -errno });
    calls.write = (...args) => setImmediate(args[5] as AnyCall, error);
    const device = await openNew();
    const write = { op: REQ_OP.WRITE, sectors: 1, bytes: new Uint8Array(512) };
    const harness = new DeviceHarness(device);
    await harness.expectErrno(errno, 'a WRITE', write);
    await harness.expectErrno(errno, 'a WRITE with FUA', { ...write, flags: REQ_FLAG.FUA });
    await device.close();
  });
});

describe('syncs', () => {
  type SyncDone = (error: NodeJS.ErrnoException | null) => void;

  /**
   * Replaces fdatasync with a function that does not sync. Returns an array that receives the
   * callback of each call, so that a test can complete the syncs.
   */
  function interceptSyncs(): SyncDone[] {
    const syncs: SyncDone[] = [];
    calls.fdatasync = (_fd, done) => syncs.push(done as SyncDone);
    return syncs;
  }

  it('are shared by the flushes that were waiting at their start, but not by later flushes', async () => {
    const device = await openNew();
    const harness = new DeviceHarness(device);
    const syncs = interceptSyncs();
    const first = harness.submit(harness.createBio({ op: REQ_OP.FLUSH }));
    const later = Array.from({ length: 50 }, () =>
      harness.submit(harness.createBio({ op: REQ_OP.FLUSH })),
    );
    expect(syncs).toHaveLength(1);
    syncs[0]?.(null);
    await harness.turn();
    expect([first.completionCount, ...later.map(({ completionCount }) => completionCount)]).toEqual(
      [1, ...later.map(() => 0)],
    );
    expect(syncs).toHaveLength(2);
    syncs[1]?.(null);
    await harness.drain();
    expect(syncs).toHaveLength(2);
    await device.close();
  });

  it('do not delay metadata writes, which are made durable separately', async () => {
    const device = await openNew();
    const harness = new DeviceHarness(device);
    const syncs = interceptSyncs();
    const flush = harness.submit(harness.createBio({ op: REQ_OP.FLUSH }));
    const flags = REQ_FLAG.FUA | REQ_FLAG.META;
    const fields = { op: REQ_OP.WRITE, sectors: 1, bytes: new Uint8Array(512).fill(1), flags };
    const writes = [3, 5, 7].map((sector) =>
      harness.submit(harness.createBio({ ...fields, sector })),
    );
    while (writes.some(({ completionCount }) => completionCount === 0)) await harness.turn();
    expect(flush.completionCount).toBe(0);
    expect(syncs.length).toBe(1);
    const contents = fs.readFileSync(device.name);
    expect([3, 4, 5, 6, 7].map((sector) => contents[sector * 512])).toEqual([1, 0, 1, 0, 1]);
    syncs[0]?.(null);
    await harness.drain();
    await device.close();
  });

  it('fail after a metadata write has reported a medium error, which may concern other data', async () => {
    const device = await openNew();
    calls.write = (...args) => setImmediate(args.at(-1) as AnyCall, { errno: -ERRNO.ENODATA });
    const fields = { flags: REQ_FLAG.FUA | REQ_FLAG.META, bytes: new Uint8Array(512) };
    expect(await submitBio(device, REQ_OP.WRITE, fields)).toBe(ERRNO.ENODATA);
    expect(await submitBio(device, REQ_OP.FLUSH)).toBe(toSyncError(ERRNO.ENODATA));
    await device.close();
  });

  it('complete a FUA write only if they started after the data was written', async () => {
    const device = await openNew();
    const harness = new DeviceHarness(device);
    const syncs = interceptSyncs();
    harness.submit(harness.createBio({ op: REQ_OP.FLUSH }));
    const fields = { op: REQ_OP.WRITE, sectors: 1, bytes: new Uint8Array(512).fill(1) };
    const write = harness.submit(harness.createBio({ ...fields, flags: REQ_FLAG.FUA }));
    while (fs.readFileSync(device.name)[0] !== 1) await harness.turn();
    for (let i = 0; i < 10; i += 1) await harness.turn();
    expect(syncs).toHaveLength(1);
    syncs[0]?.(null);
    // The completion of the write may arrive from the thread pool only now.
    while (syncs.length < 2) await harness.turn();
    for (let i = 0; i < 10; i += 1) await harness.turn();
    expect(write.completionCount).toBe(0);
    expect(syncs.length).toBe(2);
    syncs[1]?.(null);
    await harness.drain();
    expect(write.error).toBe(0);
    await device.close();
  });

  it('keep failing with the original errno after one has failed', async () => {
    const latched = toSyncError(ERRNO.ENOSPC);
    const device = await openNew();
    const harness = new DeviceHarness(device);
    const syncs = interceptSyncs();
    const bios = [1, 2, 3].map(() => harness.submit(harness.createBio({ op: REQ_OP.FLUSH })));
    syncs[0]?.(Object.assign(new Error('ENOSPC'), { errno: -ERRNO.ENOSPC }));
    await harness.drain();
    expect(bios.map(({ error }) => error)).toEqual([latched, latched, latched]);
    await harness.expectErrno(latched, 'a FLUSH', { op: REQ_OP.FLUSH });
    const bytes = new Uint8Array(512);
    const write = { op: REQ_OP.WRITE, sectors: 1, bytes };
    await harness.expectErrno(ERRNO.OK, 'a WRITE', write);
    await harness.expectErrno(latched, 'a WRITE with FUA', { ...write, flags: REQ_FLAG.FUA });
    expect(syncs).toHaveLength(1);
    await device.close();
  });

  it('work again after a bio with CLEAR_ERROR has received the failure', async () => {
    const device = await openNew();
    const harness = new DeviceHarness(device);
    const syncs = interceptSyncs();
    harness.submit(harness.createBio({ op: REQ_OP.FLUSH }));
    syncs[0]?.(Object.assign(new Error('EIO'), { errno: -ERRNO.EIO }));
    await harness.drain();
    const synced = new Set<unknown>();
    calls.fdatasync = (fd, done) => {
      synced.add(fd);
      setImmediate(done as SyncDone, null);
    };
    const flush = { op: REQ_OP.FLUSH, flags: REQ_FLAG.CLEAR_ERROR };
    await harness.expectErrno(ERRNO.EIO, 'the first FLUSH with CLEAR_ERROR', flush);
    // The device syncs through two open file descriptions, and the kernel reports a writeback error
    // once to each. Both must have been synced, or the old error would fail a later flush.
    expect(synced.size).toBe(2);
    await harness.expectErrno(ERRNO.OK, 'the next FLUSH', flush);
    await device.close();
  });

  it('prevent close while they are in flight', async () => {
    const device = await openNew();
    const harness = new DeviceHarness(device);
    const syncs = interceptSyncs();
    harness.submit(harness.createBio({ op: REQ_OP.FLUSH }));
    await expect(device.close()).rejects.toThrow('a file closed with I/O in flight');
    syncs[0]?.(null);
    await harness.drain();
    await device.close();
  });
});

describe('zeroing requests', () => {
  const zeroes = { op: REQ_OP.WRITE_ZEROES, sectors: 16 };
  const noUnmapZeroes = { ...zeroes, flags: REQ_FLAG.NOUNMAP };

  /** Opens a new device and fills its first 32 sectors with the byte 5. */
  async function openFilled(
    syscalls: SystemCalls,
  ): Promise<{ device: FileDevice; harness: DeviceHarness }> {
    const device = await openNew(syscalls);
    const harness = new DeviceHarness(device);
    const bytes = new Uint8Array(sectorsToBytes(32)).fill(5);
    await harness.expectErrno(0, 'a WRITE', { op: REQ_OP.WRITE, sectors: 32, bytes });
    return { device, harness };
  }

  /** Asserts that the first 16 sectors are zero and that the next 16 are unchanged. */
  function expectZeroed(device: FileDevice): void {
    const bytes = fs.readFileSync(device.name).subarray(0, sectorsToBytes(32));
    expect(bytes.findIndex((byte) => byte !== 0)).toBe(sectorsToBytes(16));
    expect(bytes.subarray(sectorsToBytes(16)).every((byte) => byte === 5)).toBe(true);
  }

  it.each([
    ['PUNCH_HOLE by default', zeroes, [], [PUNCH]],
    ['ZERO_RANGE if holes are unsupported', zeroes, [PUNCH], [ZERO_RANGE]],
    ['ZERO_RANGE with NOUNMAP', noUnmapZeroes, [], [ZERO_RANGE]],
    [
      'PUNCH_HOLE and reallocation with NOUNMAP if ZERO_RANGE is unsupported',
      noUnmapZeroes,
      [ZERO_RANGE],
      [ZERO_RANGE, PUNCH, FALLOC_FL.ALLOCATE],
    ],
  ])('use %s', async (_what, fields, unsupported, expected) => {
    const modes: number[] = [];
    const { device, harness } = await openFilled(syscallsWithout(unsupported, modes));
    expect(modes.splice(0)).toEqual([PUNCH]);
    await harness.expectErrno(0, 'the bio', fields);
    expect(modes).toEqual(expected);
    expectZeroed(device);
    await device.close();
  });

  it('keep the blocks allocated with NOUNMAP, and free them without it', async () => {
    const { device, harness } = await openFilled(syscallsWithout([]));
    await harness.expectErrno(0, 'WRITE_ZEROES with NOUNMAP', noUnmapZeroes);
    expect(fs.statSync(device.name).blocks).toBe(32);
    await harness.expectErrno(0, 'WRITE_ZEROES', zeroes);
    expect(fs.statSync(device.name).blocks).toBe(16);
    await device.close();
  });

  it('stay supported if the filesystem cannot punch holes, but DISCARD is refused', async () => {
    const { device, harness } = await openFilled(syscallsWithout([PUNCH]));
    expect(device.limits).toMatchObject({ maxDiscardSectors: 0, discardZeroes: false });
    expect(device.limits.maxWriteZeroesSectors).toBeGreaterThan(0);
    await harness.expectErrno(ERRNO.EOPNOTSUPP, 'a DISCARD', { op: REQ_OP.DISCARD, sectors: 16 });
    await device.close();
  });

  it('fail with EOPNOTSUPP if no fallocate mode works, and the limits remember this', async () => {
    const modes: number[] = [];
    const { device, harness } = await openFilled(syscallsWithout([PUNCH, ZERO_RANGE], modes));
    modes.length = 0;
    await harness.expectErrno(ERRNO.EOPNOTSUPP, 'a WRITE_ZEROES', zeroes);
    expect(device.limits.maxWriteZeroesSectors).toBe(0);
    await harness.expectErrno(ERRNO.EOPNOTSUPP, 'a WRITE_ZEROES', zeroes);
    expect(modes).toEqual([ZERO_RANGE]);
    await device.close();
  });

  it('report other fallocate errors unchanged', async () => {
    const fallocateAsync: SystemCalls['fallocateAsync'] = (_fd, _mode, _offset, _length, done) => {
      setImmediate(done, ERRNO.ENOSPC);
    };
    const { device, harness } = await openFilled({ ...systemCalls(), fallocateAsync });
    await harness.expectErrno(ERRNO.ENOSPC, 'a WRITE_ZEROES', zeroes);
    expect(device.limits.maxWriteZeroesSectors).toBeGreaterThan(0);
    await device.close();
  });
});

describe('a device with O_DIRECT', () => {
  const BYTES = 4 * 2 ** 20;
  const ROUNDS = 20;

  it('frees its transfer buffers', async () => {
    const path = join(directory, 'direct.img');
    const bytes = new Uint8Array(BYTES).fill(1);
    const create = { sizeBytes: BYTES };
    const before = process.memoryUsage.rss();
    for (let round = 0; round < ROUNDS; round += 1) {
      const [loop, cache] = [createNodeLoop(), 'none'] as const;
      const device = await openFileDevice(path, {
        ...{ loop, cache, readOnly: false, exclusive: true, create },
      });
      expect(device.isDirect).toBe(true);
      const fields = { op: REQ_OP.WRITE, flags: 0, sectors: BYTES / 512, bytes };
      await new DeviceHarness(device).expectErrno(0, 'a WRITE', fields);
      await device.close();
      collectGarbage();
    }
    expect(process.memoryUsage.rss() - before).toBeLessThan((ROUNDS * BYTES) / 2);
  });
});
