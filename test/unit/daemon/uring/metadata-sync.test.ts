// Tests that concurrent metadata writes sync only the smallest ranges that cover them, so that they
// do not wait for writeback of the whole leg file.
import { closeSync, openSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import { IORING_OP } from '../../../../daemon/host/data-path/abi.ts';
import { needs } from '../../../support/capabilities.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import {
  startPollingPlane,
  createUringFile,
  interceptRing,
} from '../../../support/uring/data-plane.ts';
import { submitBio } from '../../../support/util/submit-bio.ts';

needs('io_uring');

const BLOCK = 4096;

const GIB = 2 ** 30 / BLOCK;

// Positions are in blocks. A range of 0 blocks stands for the whole file.
it.each([
  { title: 'nearby metadata writes as one range', blocks: [33, 30], ranges: [[30, 4]] },
  {
    title: 'distant metadata writes as separate ranges',
    blocks: [30, 2 * GIB, 33],
    ranges: [
      [30, 4],
      [2 * GIB, 1],
    ],
  },
  {
    title: 'the whole file instead of many ranges',
    blocks: [0, 2, 4, 6, 8].map((i) => i * GIB),
    ranges: [[0, 0]],
  },
])('syncs $title, on a dedicated descriptor', async ({ blocks, ranges }) => {
  const path = join(createTempDir(), 'leg');
  writeFileSync(path, '');
  truncateSync(path, 9 * GIB * BLOCK);
  const { plane, stop } = startPollingPlane();
  const synced: { fd: number; offset: number; bytes: number }[] = [];
  interceptRing(plane, (_op, opcode, fd, _address, bytes, offset) => {
    if (opcode === IORING_OP.FSYNC)
      synced.push({ fd, offset: offset / BLOCK, bytes: bytes / BLOCK });
    return undefined;
  });
  const fds = [0, 1, 2].map(() => openSync(path, 'r+'));
  const [fd = -1, ...syncFds] = fds;
  const device = createUringFile(plane, fd, 9 * GIB * BLOCK, { syncFds });
  const { bytes } = plane.memory.allocatePages(BLOCK);
  // Kernel workers finish the transfers at different times, and the first would start a sync alone.
  const transferred: Parameters<typeof device.onTransferred>[] = [];
  const resume = device.onTransferred.bind(device);
  device.onTransferred = (...transfer) => {
    if (transferred.push(transfer) === blocks.length) for (const one of transferred) resume(...one);
  };
  const metaFlags = REQ_FLAG.FUA | REQ_FLAG.META;
  const writes = blocks.map((block) =>
    submitBio(device, REQ_OP.WRITE, { flags: metaFlags, sector: block * 8, bytes }),
  );
  expect(await Promise.all(writes)).toEqual(blocks.map(() => 0));
  const metaSyncs = synced.splice(0).toSorted((a, b) => a.offset - b.offset);
  expect(metaSyncs).toEqual(
    ranges.map(([offset, count]) => ({ fd: fds[2], offset, bytes: count })),
  );
  expect(await submitBio(device, REQ_OP.FLUSH)).toBe(0);
  expect(synced).toEqual([{ fd: fds[0], offset: 0, bytes: 0 }]);
  await stop();
  for (const openFd of fds) closeSync(openFd);
});
