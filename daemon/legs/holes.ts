// Asks an open leg about its holes, without reading any data.
import type { BlockDevice } from '../../core/block/device.ts';
import { Extent, EXTENT_FLAG, MAX_QUERY_SECTORS, ZeroQuery } from '../../core/block/extent.ts';
import { sectorsFloor } from '../../core/base/units.ts';

/**
 * Returns the first logical block from sector `from` on that the device does not report as zeros, or
 * `end` if there is none before that sector.
 */
export async function skipHoles(device: BlockDevice, from: number, end: number): Promise<number> {
  const extent = new Extent();
  for (let sector = from; sector < end; sector += extent.sectors) {
    device.getAllocation?.(sector, end - sector, extent);
    if (device.queryZeroes !== undefined) {
      const sectors = Math.min(MAX_QUERY_SECTORS, end - sector);
      const answered = await new Promise<ZeroQuery>((onZeroQueryDone) => {
        device.queryZeroes?.(
          Object.assign(new ZeroQuery({ onZeroQueryDone }), { sector, sectors }),
        );
      });
      answered.getExtent(sector, sectors, extent);
    }
    if ((extent.flags & EXTENT_FLAG.ZERO) === 0)
      return Math.max(from, sector - (sector % sectorsFloor(device.limits.logicalBlockSize)));
  }
  return end;
}

/** Returns true if the device reports that the whole range reads as zeros. */
export async function isHole(
  device: BlockDevice,
  sector: number,
  sectors: number,
): Promise<boolean> {
  return (await skipHoles(device, sector, sector + sectors)) === sector + sectors;
}

/** Returns true if the device is a remote leg whose server reports the whole export as zeros. */
export async function isEmptyExport(device: BlockDevice): Promise<boolean> {
  return device.queryZeroes !== undefined && isHole(device, 0, device.sectors);
}
