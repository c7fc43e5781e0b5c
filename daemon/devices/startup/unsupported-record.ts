// Refuses a mirror that 1.0.0-rc.1 has run without superblocks, and explains how to copy its data.
import { SECTOR_SIZE, sectorsToBytes } from '../../../core/base/units.ts';
import { describeMigration } from '../../../core/control/device-text.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { getImageSectors } from '../../../core/mirror/format/superblock.ts';
import type { DeviceContext } from '../context.ts';
import { OpenLegs } from '../../legs/open-legs.ts';
import type { DeviceRecord } from '../../state/device-record.ts';

/**
 * Checks that this version can start the recorded device. Writes nothing.
 * @throws ControlError with code `unsupported`
 */
export async function checkRecordSupported(
  record: DeviceRecord,
  context: DeviceContext,
): Promise<void> {
  const { name, unsupported, spec, mirror, blockBytes = SECTOR_SIZE } = record;
  if (unsupported === undefined) return;
  const finding = `mirror ${name} uses ${unsupported.name}, which dmiod no longer supports. Its legs are unchanged`;
  const source = await findInSyncLeg(record, context);
  if (source === undefined) {
    throw new ControlError(
      'unsupported',
      `${finding}. To migrate, copy the data of an in-sync leg to a new mirror. No available leg is known to be ` +
        'in sync, so first make the metadata and the legs available, or read the data through dmiod 1.0.0-rc.1',
    );
  }
  const sizeBytes = sectorsToBytes(getImageSectors(spec.sectors, mirror));
  throw new ControlError(
    'unsupported',
    `${finding}. To migrate, copy the in-sync leg ${source.leg} to a new mirror, which will have no snapshots: ` +
      `run "dmio remove ${shellQuote(name)}", ${describeMigration({ ...source, name, sizeBytes, blockBytes })}`,
    { code: 'needs-migration', leg: source.leg },
  );
}

/**
 * Returns the current path and size of an in-sync leg. The recorded key identifies the leg, because
 * sdb and sdc may have swapped names, so that the recorded path now leads to a stale leg.
 */
async function findInSyncLeg(
  { name, spec, mirror, keys, takenOver }: DeviceRecord,
  { environment }: DeviceContext,
): Promise<{ readonly leg: string; readonly legBytes: number } | undefined> {
  // After a takeover, the leg states of this host are outdated.
  if (mirror === null || takenOver !== undefined) return undefined;
  const inSync = mirror.legs.filter(({ state }) => state === 'in-sync');
  const purpose = { kind: 'require-all' } as const;
  const options = { ...environment, device: name, readOnly: true, cache: [], purpose };
  for (const leg of spec.legs) {
    const legs = await OpenLegs.open([leg], options).catch(() => null);
    if (legs === null) continue;
    const { sectors } = legs.getDeviceOrAbsent(leg);
    await legs.close();
    const isInSync = inSync.some(({ path }) =>
      keys[path] === undefined ? path === leg : keys[path] === legs.keys.get(leg),
    );
    if (isInSync && sectors >= spec.sectors) return { leg, legBytes: sectorsToBytes(sectors) };
  }
  return undefined;
}
