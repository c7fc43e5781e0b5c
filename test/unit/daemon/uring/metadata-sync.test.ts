// Tests that concurrent metadata writes sync only the smallest range that covers them, so that they
// do not wait for writeback of the whole leg file.
import { closeSync, openSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import { IORING_OP } from '../../../../daemon/uring/abi.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import {
  startPollingPlane,
  createUringFile,
  interceptRing,
} from '../../../support/uring/data-plane.ts';
import { submitBio } from '../../../support/util/submit-bio.ts';

const BLOCK = 4096;

it('syncs concurrent metadata writes as one range, on a dedicated descriptor', async () => {
  const path = join(createTempDir(), 'leg');
  writeFileSync(path, '');
  truncateSync(path, 40 * BLOCK);
  const { plane, stop } = startPollingPlane();
  const synced: { fd: number; offset: number; bytes: number }[] = [];
  interceptRing(plane, (_op, opcode, fd, _address, bytes, offset) => {
    if (opcode === IORING_OP.FSYNC)
      synced.push({ fd, offset: offset / BLOCK, bytes: bytes / BLOCK });
    return undefined;
  });
  const fds = [0, 1, 2].map(() => openSync(path, 'r+'));
  const [fd = -1, ...syncFds] = fds;
  const device = createUringFile(plane, fd, 40 * BLOCK, { syncFds });
  const { bytes } = plane.memory.allocatePages(BLOCK);
  const metaFlags = REQ_FLAG.FUA | REQ_FLAG.META;
  const writes = [33, 30].map((block) =>
    submitBio(device, REQ_OP.WRITE, { flags: metaFlags, sector: block * 8, bytes }),
  );
  expect(await Promise.all(writes)).toEqual([0, 0]);
  expect(synced).toEqual([{ fd: fds[2], offset: 30, bytes: 4 }]);
  expect(await submitBio(device, REQ_OP.FLUSH)).toBe(0);
  expect(synced.slice(1)).toEqual([{ fd: fds[0], offset: 0, bytes: 0 }]);
  await stop();
  for (const openFd of fds) closeSync(openFd);
});
