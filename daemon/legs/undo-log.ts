/** What legs held before a new device was laid on them by force: written back if that is refused after all. */
import { ERRNO } from '../../core/base/errno.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { sectorsToBytes, sectorsCeil } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { locateSuperblocks, SUPERBLOCK_SECTORS } from '../../core/mirror/format/layout.ts';
import type { MetadataLocation } from '../../core/mirror/format/layout.ts';
import { submitAlone } from './sector-io.ts';

interface SavedExtent {
  readonly device: BlockDevice;
  readonly sector: number;
  readonly bytes: Buffer;
}

/** Of one range: the map of 2^20 regions has 10 MiB. Of a longer one its end is kept, where the superblocks are. */
const MAX_SAVED_SECTORS = 2 ** 17;

export class SectorUndoLog {
  private readonly extents: SavedExtent[] = [];

  /** Sectors from..to-1, as far as the device has them; what nobody can read is nothing to keep. */
  async save(device: BlockDevice, from: number, to: number): Promise<void> {
    const block = sectorsCeil(device.limits.logicalBlockSize);
    const end = Math.min(Math.ceil(to / block) * block, device.sectors);
    const first = Math.max(from, end - MAX_SAVED_SECTORS, 0);
    const step = Math.min(device.limits.maxSectors, 2048);
    for (let at = first - (first % block); at < end; at += step) {
      const sector = at;
      const bytes = Buffer.alloc(sectorsToBytes(Math.min(step, end - sector)));
      const errno = await submitAlone(device, REQ_OP.READ, sector, bytes);
      if (errno === ERRNO.OK) this.extents.push({ device, sector, bytes });
    }
  }

  /** Both copies of the superblocks. */
  async saveSuperblocks(legs: readonly MetadataLocation[]): Promise<void> {
    for (const { device, deviceSectors } of legs) {
      const { b } = locateSuperblocks(deviceSectors);
      if (b >= 0) await this.save(device, b, b + 2 * SUPERBLOCK_SECTORS);
    }
  }

  /** The oldest last: of what was kept twice it is what was there. No leg that fails keeps the others from it. */
  async restore(): Promise<void> {
    const devices = new Set(this.extents.map(({ device }) => device));
    for (const { device, sector, bytes } of this.extents.reverse()) {
      await submitAlone(device, REQ_OP.WRITE, sector, bytes);
    }
    for (const device of devices) await submitAlone(device, REQ_OP.FLUSH, 0, null);
    this.extents.length = 0;
  }
}
