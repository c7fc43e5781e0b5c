/**
 * Implements `dmio zero-superblock`, which turns a leg into an ordinary file or disk, like `mdadm
 * --zero-superblock`. Only the two superblock copies and the MBR of a label are overwritten, so the data stays.
 */
import { SILENT_LOG } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import { isUnsupported } from '../../core/control/formats.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { describeLeg, type LegDescription } from '../../core/mirror/format/describe.ts';
import { openErrorToControlError } from '../host/files/classify-open-error.ts';
import { listImageUsers } from '../host/files/holder.ts';
import { statLeg } from '../legs/inspect/sample.ts';
import { searchMetadataEnd } from '../legs/former-end.ts';
import { eraseLegMetadata, readLegDump } from '../legs/metadata-io.ts';
import { checkLegHasNoHolds, type RunningStore } from '../legs/inspect/holds.ts';
import { openLeg } from '../legs/open-leg.ts';
import { NODE_CLOCK, createNodeLoop } from '../host/os/timing.ts';
import { findFile } from '../legs/timeouts.ts';
import { releaseDisk } from '../legs/label.ts';

const FORCE_HINT = 'To erase it anyway, use --force';

/**
 * Locks the leg and erases its superblocks. Returns the name of the mirror that the leg belonged to,
 * or null if the superblock was invalid.
 * @param force also erase an invalid or newer superblock, or that of an NBD export that may be in use
 * @param running the stores of the running devices, whose snapshots do not depend on this leg
 * @throws ControlError with code `busy` if the leg is in use; with code `bad-leg` if it has no
 *   superblock; with code `would-lose-data`, `no-leg` or `io`
 */
export async function zeroSuperblock(
  leg: string,
  force: boolean,
  running: readonly RunningStore[],
): Promise<string | null> {
  // The lock on a file does not exclude a loop device, which may be a leg of a running mirror.
  const users = (await statLeg(leg))?.isFile() === true ? await listImageUsers(leg) : [];
  if (users.length > 0) {
    const message = `${leg} is in use (${users.join(', ')}), so nothing was erased`;
    throw new ControlError('busy', `${message}. Stop using the image first`);
  }
  const environment = { loop: createNodeLoop(), clock: NODE_CLOCK, log: SILENT_LOG };
  const options = { ...environment, readOnly: false, createBytes: null, cache: undefined };
  const device = await openLeg(leg, { ...options, defersWrites: true }).catch((error: unknown) => {
    throw openErrorToControlError(error);
  });
  try {
    const deviceSectors = await searchMetadataEnd(device);
    const dump = await readLegDump(device, deviceSectors).catch((error: unknown) => {
      if (!isUnsupported(error)) throw error;
      if (!force) throw new ControlError('would-lose-data', `${error.message}. ${FORCE_HINT}`);
      return null;
    });
    if (dump !== null) checkErasable(leg, describeLeg(dump), force);
    const superblock = dump?.superblock ?? null;
    if (superblock !== null)
      await checkLegHasNoHolds(`erase the superblock of ${leg}`, leg, device, superblock, running);
    await findFile(device)?.allowWrites();
    await eraseLegMetadata([{ device, deviceSectors }]);
    if (dump?.superblock?.dataOffsetSectors !== undefined) await releaseDisk(device);
    return dump?.superblock?.mirrorName ?? null;
  } finally {
    await device.close();
  }
}

function checkErasable(leg: string, description: LegDescription, force: boolean): void {
  const { superblock, superblockA, superblockB, removed } = description;
  const damage = superblockA.reason ?? superblockB.reason;
  if (superblock === null && damage === null)
    throw new ControlError('bad-leg', `${leg} has no dmiod superblock, so nothing was erased`);
  // A superblock is also invalid if it belongs to the last partition of the disk, or is unreadable.
  if (superblock === null && !force) {
    const message = `${leg} has an invalid superblock (${damage ?? ''}), which may be part of its data`;
    throw new ControlError('would-lose-data', `${message}. ${FORCE_HINT}`);
  }
  // An export cannot be locked, so the clean flag is the only evidence of another user.
  if (isLegUri(leg) && superblock?.clean === false && !removed && !force) {
    const message = `${leg} may be in use by mirror ${superblock.set.name}, which was not stopped cleanly`;
    throw new ControlError('busy', `${message}. ${FORCE_HINT}`);
  }
}
