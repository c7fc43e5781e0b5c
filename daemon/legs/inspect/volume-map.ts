/**
 * Maps the sectors of a volume to those of its container, as a device-mapper table does. Maps compose, so that
 * a partition of a thin volume inside another partition is read like any other volume.
 */

/** Contiguous sectors of a container. `firstSector` is null if the volume has no storage there. */
export interface Extent {
  readonly firstSector: number | null;
  readonly sectors: number;
}

/** Returns the extent that begins at a sector of the volume. The extent has at least one sector. */
export type VolumeMap = (sector: number) => Promise<Extent>;

/** Reads sectors, and returns zeros for those that do not exist. */
export type Reader = (sector: number, sectors: number) => Promise<Buffer>;

export const UNMAPPED: Extent = { firstSector: null, sectors: Infinity };

/** Returns the map of a volume that begins at `offset` and extends to the end of its container. */
export function createLinearMap(offset: number): VolumeMap {
  return (sector) => Promise.resolve({ firstSector: offset + sector, sectors: Infinity });
}

/** Returns the map that applies `inner` and then `outer`. */
export function composeMaps(inner: VolumeMap, outer: VolumeMap): VolumeMap {
  return async (sector) => {
    const extent = await inner(sector);
    if (extent.firstSector === null) return extent;
    const { firstSector, sectors } = await outer(extent.firstSector);
    return { firstSector, sectors: Math.min(sectors, extent.sectors) };
  };
}

/** Returns the extents that make up a range of a volume, in order. */
export async function mapRange(map: VolumeMap, sector: number, sectors: number): Promise<Extent[]> {
  const extents = [];
  for (let done = 0; done < sectors;) {
    const extent = await map(sector + done);
    const length = Math.min(extent.sectors, sectors - done);
    extents.push({ firstSector: extent.firstSector, sectors: length });
    done += length;
  }
  return extents;
}
