/**
 * Saves sectors in memory before a command, such as `dmio create --force`, overwrites them with the
 * metadata of a new device, so that the old content can be restored if the command fails at a later
 * step.
 */
import { AssertionError } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { ignore } from '../../core/base/expected-errors.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { sectorsToBytes, sectorsCeil } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { locateSuperblocks, SUPERBLOCK_SECTORS } from '../../core/mirror/format/layout.ts';
import type { MetadataLocation } from '../../core/mirror/format/layout.ts';
import { submitOneRequest } from './sector-io.ts';

interface SavedExtent {
  readonly device: BlockDevice;
  readonly sector: number;
  readonly bytes: Buffer;
}

/**
 * At most 64 MiB of one range is saved. For comparison, the bitmaps of 2^20 regions take 10 MiB. If
 * a range is larger, only its end is saved, because the superblocks are there.
 */
const MAX_SAVED_SECTORS = 2 ** 17;

/** An in-memory, best-effort undo log. The saved content does not survive a crash. */
export class SectorUndoLog {
  private readonly extents: SavedExtent[] = [];

  /**
   * Saves the sector range [from, to), rounded outward to logical blocks and clipped to the size of
   * the device. Only the last 64 MiB of a larger range is saved. Unreadable parts are silently
   * skipped.
   */
  async save(device: BlockDevice, from: number, to: number): Promise<void> {
    const block = sectorsCeil(device.limits.logicalBlockSize);
    const end = Math.min(Math.ceil(to / block) * block, device.sectors);
    const first = Math.max(from, end - MAX_SAVED_SECTORS, 0);
    const step = Math.min(device.limits.maxSectors, 2048);
    for (let at = first - (first % block); at < end; at += step) {
      const sector = at;
      const bytes = Buffer.alloc(sectorsToBytes(Math.min(step, end - sector)));
      const errno = await submitOneRequest(device, REQ_OP.READ, sector, bytes);
      if (errno === ERRNO.OK) this.extents.push({ device, sector, bytes });
    }
  }

  /**
   * Saves both superblock copies at the end of each mirror leg. Skips a device that is too small to
   * hold them.
   */
  async saveSuperblocks(legs: readonly MetadataLocation[]): Promise<void> {
    for (const { device, deviceSectors } of legs) {
      const { b } = locateSuperblocks(deviceSectors);
      if (b >= 0) await this.save(device, b, b + 2 * SUPERBLOCK_SECTORS);
    }
  }

  /**
   * Writes all saved sectors back, flushes the devices, and empties this log. Extents are written
   * newest first, so that a sector that was saved twice ends up with its original content. Errors
   * are ignored, so that one failing device does not prevent the others from being restored.
   */
  async restore(): Promise<void> {
    const devices = new Set(this.extents.map(({ device }) => device));
    // A remote leg fails an assertion once an I/O thread has taken it over.
    const attempt = (...args: Parameters<typeof submitOneRequest>) =>
      submitOneRequest(...args).catch(ignore((error) => error instanceof AssertionError));
    for (const { device, sector, bytes } of this.extents.reverse())
      await attempt(device, REQ_OP.WRITE, sector, bytes);
    for (const device of devices) await attempt(device, REQ_OP.FLUSH, 0, null);
    this.extents.length = 0;
  }
}
