// Tests that the io_uring engine reads past the page cache for a resync or scrub. The operations run
// on the real kernel.
import { randomBytes } from 'node:crypto';
import {
  closeSync,
  constants,
  mkdirSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import { allocateAligned } from '../../../../daemon/host/os/aligned-memory.ts';
import { systemCalls } from '../../../../daemon/host/os/syscalls.ts';
import { IORING_OP } from '../../../../daemon/host/data-path/abi.ts';
import { needs } from '../../../support/capabilities.ts';
import { ROOT } from '../../../support/root.ts';
import {
  createUringFile,
  interceptRing,
  startPollingPlane,
} from '../../../support/uring/data-plane.ts';
import { submitBio } from '../../../support/util/submit-bio.ts';

needs('io_uring');

const FILE_BYTES = 2 ** 16;
// The tests need a disk-backed filesystem, and /tmp may be a tmpfs.
const diskDir = join(ROOT, 'var');

function isDirect(fd: number): boolean {
  const flags = /^flags:\s*(\d+)/m.exec(readFileSync(`/proc/self/fdinfo/${fd}`, 'utf8'))?.[1];
  return (Number.parseInt(flags ?? '', 8) & constants.O_DIRECT) !== 0;
}

/** Reads a whole uncached file into `bytes`, checks the data, and returns the kinds of the reads. */
async function readUncachedFile(flags: number, bytes: Uint8Array): Promise<string[]> {
  mkdirSync(diskDir, { recursive: true });
  const dir = mkdtempSync(join(diskDir, 'dmiod-background-read-'));
  const path = join(dir, 'leg');
  const content = randomBytes(FILE_BYTES);
  writeFileSync(path, content, { flush: true });
  const [fd, syncFd] = [
    openSync(path, 'r+'),
    openSync(path, constants.O_RDWR | constants.O_DIRECT),
  ];
  const { plane, stop } = startPollingPlane();
  const reads: string[] = [];
  interceptRing(plane, (_op, opcode, readFd) => {
    if (opcode === IORING_OP.READ && [fd, syncFd].includes(readFd))
      reads.push(isDirect(readFd) ? 'direct' : 'cached');
    return undefined;
  });
  try {
    await systemCalls().evictFromCache(fd);
    const device = createUringFile(plane, fd, FILE_BYTES, { uncachedFd: syncFd });
    expect(await submitBio(device, REQ_OP.READ, { flags, bytes })).toBe(0);
    expect(content.equals(bytes)).toBe(true);
    return reads;
  } finally {
    await stop();
    closeSync(fd);
    closeSync(syncFd);
    rmSync(dir, { recursive: true });
  }
}

it('caches the data of an ordinary read', async () => {
  expect(await readUncachedFile(REQ_FLAG.NONE, allocateAligned(FILE_BYTES))).not.toContain(
    'direct',
  );
});

it('does not cache the data of a background read', async () => {
  expect(await readUncachedFile(REQ_FLAG.BACKGROUND, allocateAligned(FILE_BYTES))).toEqual([
    'direct',
  ]);
});

it('repeats a background read through the cache if O_DIRECT rejects its alignment', async () => {
  const unaligned = allocateAligned(FILE_BYTES + 1).subarray(1);
  expect(await readUncachedFile(REQ_FLAG.BACKGROUND, unaligned)).toEqual(['direct', 'cached']);
});

it('does not let the cache hide an error other than EIO', async () => {
  // Reading a directory fails with EISDIR, which stands for the ENODATA of a bad sector.
  const [fd, uncachedFd] = [openSync(process.execPath, 'r'), openSync(ROOT, 'r')];
  const { plane, stop } = startPollingPlane();
  try {
    const device = createUringFile(plane, fd, FILE_BYTES, { uncachedFd });
    const fields = { flags: REQ_FLAG.BACKGROUND, bytes: allocateAligned(FILE_BYTES) };
    expect(await submitBio(device, REQ_OP.READ, fields)).toBe(ERRNO.EISDIR);
  } finally {
    await stop();
    closeSync(fd);
    closeSync(uncachedFd);
  }
});
