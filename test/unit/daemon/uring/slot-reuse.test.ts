// Tests that reopening a leg does not leak slots in the table with which the io_uring wrapper maps
// completions to operation objects. `plane` is the io_uring event loop.
import { closeSync, openSync, truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { REQ_OP } from '../../../../core/block/op.ts';
import type { DataPlane } from '../../../../daemon/engine/uring/event-loop.ts';
import { needs } from '../../../support/capabilities.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { startPollingPlane, createUringFile } from '../../../support/uring/data-plane.ts';
import { submitBio } from '../../../support/util/submit-bio.ts';

needs('io_uring');

const BYTES = 2 ** 16;
const path = join(createTempDir(), 'leg');

/** Opens, flushes and closes the leg, and returns the errno of the flush. */
async function openFlushClose(plane: DataPlane): Promise<number> {
  const fds = [openSync(path, 'r+'), openSync(path, 'r+')] as const;
  const device = createUringFile(plane, fds[0], BYTES, { syncFds: [fds[1]] });
  const errno = await submitBio(device, REQ_OP.FLUSH);
  for (const fd of fds) closeSync(fd);
  return errno;
}

it('uses no more ring slots after a hundred reopens of a leg than after the first open', async () => {
  writeFileSync(path, '');
  truncateSync(path, BYTES);
  const { plane, stop } = startPollingPlane();
  expect(await openFlushClose(plane)).toBe(0);
  const slots = plane.ring.opTableSize;
  for (let i = 0; i < 100; i += 1) expect(await openFlushClose(plane)).toBe(0);
  expect(plane.ring.opTableSize).toBe(slots);
  await stop();
});
