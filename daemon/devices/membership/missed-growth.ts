// Extends a leg file that was inactive while the snapshot store of its mirror grew (core/mirror/growing.md).
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { computeDataSectors, computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { allocateStore, extendFiles } from '../../legs/allocate-store.ts';
import { findLegHost } from '../../legs/extendable.ts';
import { getExtendableFile } from '../../legs/reserve-metadata.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import type { MirrorSpec } from '../../state/spec/spec.ts';
import type { LegContext } from './context.ts';

/**
 * Makes the open leg `path` large enough for the store. The caller has verified that it is the mirror's
 * own leg. Does nothing to a leg that dmiod cannot extend, or that lacks more than the store.
 * @throws ControlError with code `no-space` or `io`, in which case the re-add can be repeated
 */
export async function extendReturningLeg(
  { name, runner, currentLegs, legList, preallocates, extendPeerLeg }: LegContext,
  path: string,
  { sectors, regionSectors }: MirrorSpec,
  metadata: LegMetadata,
): Promise<void> {
  const originSectors = (await runner.call('get-leg-states', null))?.originSectors ?? 0;
  const device = currentLegs.devices.get(path);
  if (device === undefined || originSectors === 0 || device.sectors < originSectors) return;
  const superblock = metadata.kind === 'superblock' ? metadata.superblock : null;
  const capacity = computeDataSectors(device.sectors, regionSectors);
  if (capacity >= sectors || (superblock?.dataSectors ?? 0) >= sectors) return;
  const legSectors = computeMinLegSectors(sectors, regionSectors);
  const [file, host] = [getExtendableFile(currentLegs, path), findLegHost(name, path)];
  if (file !== undefined) {
    // The superblock is no longer at the end of the file, so the next start needs its position.
    if (superblock !== null)
      await legList.add({
        uuid: superblock.legUuid,
        path,
        deviceSectors: superblock.deviceSectors,
      });
    const files = [{ file, sectors: legSectors }];
    const range = { startSector: capacity, endSector: sectors };
    if (preallocates) await extendFiles(files, true);
    else await allocateStore(files, range, `re-add leg ${path}`, 'replace the leg');
  } else if (host !== undefined && device instanceof RemoteLeg) {
    await extendPeerLeg(host, legSectors, sectorsToBytes(sectors - capacity));
    await adoptExportSize(device);
  }
}

async function adoptExportSize(leg: RemoteLeg): Promise<void> {
  const grown = await leg.probeGrowth();
  try {
    if ((await grown?.reconnect()) === false)
      throw new ControlError('io', `the server of leg ${leg.name} does not respond. Try again`);
  } finally {
    grown?.close();
  }
  leg.refreshSize();
}
