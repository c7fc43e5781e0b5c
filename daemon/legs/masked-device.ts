/**
 * A view for reading a leg as its mirror reads it: with zeros in the space that is not zeroed yet
 * (core/mirror/zeroing). Each leg still holds its own former content there, which would otherwise pass for a
 * change by another program.
 */
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { UnzeroedMap } from '../../core/mirror/bitmap/unzeroed-map.ts';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import { readLegDump } from './metadata-io.ts';
import { ProxyBlockDevice } from './proxy-device.ts';
import { submitOneRequest } from './sector-io.ts';
import { viewFrom } from '../../core/block/offset-device.ts';

/**
 * Returns the view, which can only be read, or just the leg's data area if all of it is zeroed.
 * @param superblock the leg's own superblock
 */
export function maskUnzeroed(leg: BlockDevice, superblock: Superblock): BlockDevice {
  const device = viewFrom(leg, superblock.dataOffsetSectors);
  if (!superblock.isZeroing) return device;
  const { dataSectors, regionSectors, deviceSectors } = superblock;
  let loading: Promise<UnzeroedMap> | undefined;
  const load = async (): Promise<UnzeroedMap> => {
    const { bitmap } = await readLegDump(device, deviceSectors);
    return new UnzeroedMap(dataSectors, regionSectors, bitmap?.unzeroed);
  };
  return new ProxyBlockDevice(device.name, device, async ({ op, sector, sectors }) => {
    assert(op === REQ_OP.READ, 'a masked device can only be read');
    const map = await (loading ??= load());
    const bytes = new Uint8Array(sectorsToBytes(sectors));
    for (let done = map.countMasked(sector, sectors); done < sectors;) {
      const end = done + map.countStored(sector + done, sectors - done);
      const part = bytes.subarray(sectorsToBytes(done), sectorsToBytes(end));
      const errno = await submitOneRequest(device, REQ_OP.READ, sector + done, part);
      if (errno !== ERRNO.OK) return { errno, bytes };
      done = end + map.countMasked(sector + end, sectors - end);
    }
    return { errno: ERRNO.OK, bytes };
  });
}
