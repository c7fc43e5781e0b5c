// Asks an open leg about its holes, without reading any data.
import type { BlockDevice } from '../../core/block/device.ts';
import { Extent, EXTENT_FLAG, MAX_QUERY_SECTORS, ZeroQuery } from '../../core/block/extent.ts';

/** Returns true if the device reports that the whole range reads as zeros. */
export async function isHole(
  device: BlockDevice,
  sector: number,
  sectors: number,
): Promise<boolean> {
  const extent = new Extent();
  device.getAllocation?.(sector, sectors, extent);
  if (device.queryZeroes !== undefined) {
    const answered = await new Promise<ZeroQuery>((onZeroQueryDone) => {
      device.queryZeroes?.(Object.assign(new ZeroQuery({ onZeroQueryDone }), { sector, sectors }));
    });
    answered.getExtent(sector, sectors, extent);
  }
  return (extent.flags & EXTENT_FLAG.ZERO) !== 0 && extent.sectors === sectors;
}

/** Returns true if the device is a remote leg whose server reports the whole export as zeros. */
export async function isEmptyExport(device: BlockDevice): Promise<boolean> {
  if (device.queryZeroes === undefined) return false;
  for (let sector = 0; sector < device.sectors; sector += MAX_QUERY_SECTORS) {
    const sectors = Math.min(MAX_QUERY_SECTORS, device.sectors - sector);
    if (!(await isHole(device, sector, sectors))) return false;
  }
  return true;
}
