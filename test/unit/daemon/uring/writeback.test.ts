// What nobody waits for goes on its way to the disk, sixteen writes together: asked of the real kernel.
import { closeSync, mkdirSync, mkdtempSync, openSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../../core/block/op.ts';
import { OP } from '../../../../daemon/uring/abi.ts';
import type { UringDevice } from '../../../../daemon/uring/engine.ts';
import { ROOT } from '../../../support/root.ts';
import { pollingPlane, fileOn, watchRing } from '../../../support/uring/data-plane.ts';
import { submit } from '../../../support/util/submit-bio.ts';

const BLOCK = 4096;
const BLOCKS = 40;
/** Too far from block 0 and from block 19 to go with them. */
const FAR = 39;
/** sync_file_range(2) knows the lowest three bits. */
const UNKNOWN_FLAGS = 0xff;
// A file system with a disk, which /tmp may not be.
const onDisk = join(ROOT, 'var');
mkdirSync(onDisk, { recursive: true });

interface Asked {
  readonly offset: number;
  readonly bytes: number;
}

class Rig {
  /** The ranges the kernel was told to write. */
  readonly asked: Asked[] = [];
  /** What it is told instead: another descriptor, other flags. */
  spoil: { readonly fd?: number; readonly flags?: number } = {};
  private readonly device: UringDevice;
  private readonly made = pollingPlane();
  private readonly folder: string;
  private readonly memory: Uint8Array;

  constructor() {
    const { plane } = this.made;
    watchRing(plane, (op, opcode, fd, address, length, offset, flags) => {
      if (opcode !== OP.SYNC_FILE_RANGE) return undefined;
      this.asked.push({ offset, bytes: length });
      const { spoil } = this;
      return [op, opcode, spoil.fd ?? fd, address, length, offset, spoil.flags ?? flags];
    });
    this.folder = mkdtempSync(join(onDisk, 'dmiod-writeback-'));
    const path = join(this.folder, 'leg');
    writeFileSync(path, new Uint8Array(BLOCKS * BLOCK));
    this.device = fileOn(plane, openSync(path, 'r+'), BLOCKS * BLOCK);
    this.memory = plane.memory.pages(BLOCK).bytes.fill(7);
  }

  /** Its errno. */
  write(block: number, flags: number): Promise<number> {
    const sector = (block * BLOCK) / 512;
    return submit(this.device, REQ_OP.WRITE, { flags, sector, bytes: this.memory });
  }

  async close(): Promise<void> {
    expect(this.device.inFlight).toBe(0);
    await this.made.stop();
    closeSync(this.device.fd);
    rmSync(this.folder, { recursive: true });
  }
}

it('writes in the background go to the disk together, and the next one waits for that', async () => {
  const rig = new Rig();
  // Somebody waits for that one: it goes when the kernel likes.
  expect(await rig.write(FAR, REQ_FLAG.NONE)).toBe(0);
  for (let block = 3; block < 19; block += 1) {
    expect(await rig.write(block, REQ_FLAG.BACKGROUND)).toBe(0);
  }
  expect(rig.asked).toEqual([]);
  expect(await rig.write(19, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(await rig.write(FAR, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(rig.asked).toEqual([
    { offset: 3 * BLOCK, bytes: 16 * BLOCK },
    { offset: 19 * BLOCK, bytes: BLOCK },
  ]);
  await rig.close();
});

it('a file system that cannot be told is asked once', async () => {
  const rig = new Rig();
  rig.spoil = { flags: UNKNOWN_FLAGS };
  for (const block of [0, FAR, 0]) expect(await rig.write(block, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(rig.asked).toHaveLength(1);
  await rig.close();
});

it('what the disk has to say at once is the errno of the write that waits', async () => {
  const rig = new Rig();
  rig.spoil = { fd: -1 };
  expect(await rig.write(0, REQ_FLAG.BACKGROUND)).toBe(0);
  expect(await rig.write(FAR, REQ_FLAG.BACKGROUND)).toBe(ERRNO.EBADF);
  await rig.close();
});
