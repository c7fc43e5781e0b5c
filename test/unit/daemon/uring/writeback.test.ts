// What nobody waits for goes on its way to the disk, sixteen writes together: asked of the real kernel.
import { closeSync, mkdirSync, mkdtempSync, openSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import { IORING_OP } from '../../../../daemon/uring/abi.ts';
import type { UringDevice } from '../../../../daemon/uring/engine.ts';
import { ROOT } from '../../../support/root.ts';
import {
  startPollingPlane,
  createUringFile,
  interceptRing,
} from '../../../support/uring/data-plane.ts';
import { submitBio } from '../../../support/util/submit-bio.ts';

const BLOCK = 4096;
const BLOCKS = 40;
/** Too far from block 0 and from block 19 to go with them. */
const DISTANT_BLOCK = 39;
/** sync_file_range(2) knows the lowest three bits. */
const UNKNOWN_FLAGS = 0xff;
// A file system with a disk, which /tmp may not be.
const diskDir = join(ROOT, 'var');
mkdirSync(diskDir, { recursive: true });

interface SyncRange {
  readonly offset: number;
  readonly bytes: number;
}

class Harness {
  /** The ranges the kernel was told to write. */
  readonly syncRanges: SyncRange[] = [];
  /** What it is told instead: another descriptor, other flags. */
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

  /** Its errno. */
  write(block: number, flags: number): Promise<number> {
    const sector = (block * BLOCK) / 512;
    return submitBio(this.device, REQ_OP.WRITE, { flags, sector, bytes: this.memory });
  }

  async close(): Promise<void> {
    expect(this.device.inFlight).toBe(0);
    await this.polling.stop();
    closeSync(this.device.fd);
    rmSync(this.dir, { recursive: true });
  }
}

it('writes in the background go to the disk together, and the next one waits for that', async () => {
  const harness = new Harness();
  // Somebody waits for that one: it goes when the kernel likes.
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

it('a file system that cannot be told is asked once', async () => {
  const harness = new Harness();
  harness.overrides = { flags: UNKNOWN_FLAGS };
  for (const block of [0, DISTANT_BLOCK, 0])
    expect(await harness.write(block, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(harness.syncRanges).toHaveLength(1);
  await harness.close();
});

it('what the disk has to say at once is the errno of the write that waits', async () => {
  const harness = new Harness();
  harness.overrides = { fd: -1 };
  expect(await harness.write(0, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(await harness.write(DISTANT_BLOCK, REQ_FLAG.BACKGROUND)).toBe(ERRNO.EBADF);
  await harness.close();
});
