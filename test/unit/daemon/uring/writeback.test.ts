// Tests that the io_uring engine starts writeback for background writes, such as those of a resync,
// with sync_file_range(2). A batch ends after sixteen writes, or earlier if the next write is far
// from the batch. The operations run on the real kernel.
import { closeSync, mkdirSync, mkdtempSync, openSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import { IORING_OP } from '../../../../daemon/host/data-path/abi.ts';
import type { UringDevice } from '../../../../daemon/engine/uring/engine.ts';
import { needs } from '../../../support/capabilities.ts';
import { ROOT } from '../../../support/root.ts';
import {
  startPollingPlane,
  createUringFile,
  interceptRing,
} from '../../../support/uring/data-plane.ts';
import { submitBio } from '../../../support/util/submit-bio.ts';

needs('io_uring');

const BLOCK = 4096;
const BLOCKS = 40;
/** A block that is too far from blocks 0 and 19 to share a batch with them. */
const DISTANT_BLOCK = 39;
/** sync_file_range(2) accepts only the lowest three bits. */
const UNKNOWN_FLAGS = 0xff;
// The tests need a disk-backed filesystem, and /tmp may be a tmpfs.
const diskDir = join(ROOT, 'var');
mkdirSync(diskDir, { recursive: true });

interface SyncRange {
  readonly offset: number;
  readonly bytes: number;
}

/** A device of BLOCKS blocks on a temporary file, whose SYNC_FILE_RANGE operations are recorded. */
class Harness {
  /** The ranges that were submitted as SYNC_FILE_RANGE. */
  readonly syncRanges: SyncRange[] = [];
  /** Replaces the descriptor or the flags of SYNC_FILE_RANGE, in order to make it fail. */
  overrides: { readonly fd?: number; readonly flags?: number } = {};
  private readonly device: UringDevice;
  private readonly polling = startPollingPlane();
  private readonly dir: string;
  private readonly memory: Uint8Array;

  constructor() {
    const { plane } = this.polling;
    interceptRing(plane, (op, opcode, fd, address, length, offset, flags) => {
      if (opcode !== IORING_OP.SYNC_FILE_RANGE) return undefined;
      this.syncRanges.push({ offset, bytes: length });
      const { overrides } = this;
      return [op, opcode, overrides.fd ?? fd, address, length, offset, overrides.flags ?? flags];
    });
    this.dir = mkdtempSync(join(diskDir, 'dmiod-writeback-'));
    const path = join(this.dir, 'leg');
    writeFileSync(path, new Uint8Array(BLOCKS * BLOCK));
    this.device = createUringFile(plane, openSync(path, 'r+'), BLOCKS * BLOCK);
    this.memory = plane.memory.allocatePages(BLOCK).bytes.fill(7);
  }

  /** Writes one block and returns the errno. */
  write(block: number, flags: number): Promise<number> {
    const sector = (block * BLOCK) / 512;
    return submitBio(this.device, REQ_OP.WRITE, { flags, sector, bytes: this.memory });
  }

  /** Asserts that no bio is in flight, stops the event loop, and deletes the file. */
  async close(): Promise<void> {
    expect(this.device.inFlight).toBe(0);
    await this.polling.stop();
    closeSync(this.device.fd);
    rmSync(this.dir, { recursive: true });
  }
}

it('starts writeback for a batch of background writes before the next one completes', async () => {
  const harness = new Harness();
  // A foreground write is left to the kernel's normal writeback.
  expect(await harness.write(DISTANT_BLOCK, REQ_FLAG.NONE)).toBe(0);
  for (let block = 3; block < 19; block += 1) {
    expect(await harness.write(block, REQ_FLAG.BACKGROUND)).toBe(0);
  }
  expect(harness.syncRanges).toEqual([]);
  expect(await harness.write(19, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(await harness.write(DISTANT_BLOCK, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(harness.syncRanges).toEqual([
    { offset: 3 * BLOCK, bytes: 16 * BLOCK },
    { offset: 19 * BLOCK, bytes: BLOCK },
  ]);
  await harness.close();
});

it('stops using sync_file_range after the filesystem has rejected it', async () => {
  const harness = new Harness();
  harness.overrides = { flags: UNKNOWN_FLAGS };
  for (const block of [0, DISTANT_BLOCK, 0])
    expect(await harness.write(block, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(harness.syncRanges).toHaveLength(1);
  await harness.close();
});

it('reports a sync_file_range error on the write that waits for it', async () => {
  const harness = new Harness();
  harness.overrides = { fd: -1 };
  expect(await harness.write(0, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(await harness.write(DISTANT_BLOCK, REQ_FLAG.BACKGROUND)).toBe(ERRNO.EBADF);
  await harness.close();
});
