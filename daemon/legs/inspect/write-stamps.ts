/**
 * Reveals writes that other programs made to a leg while the mirror was not using it.
 *
 * A leg may be mounted for inspection, repaired by fsck, or restored from a backup. The mirror's
 * bitmaps do not record such writes, so a bitmap resync would leave the legs different. However,
 * the writes do change the timestamp of a file, or the kernel's write counter of a disk. That value
 * and the leg's key are saved in the device record as a "write stamp". A stamp is taken after the
 * mirror's last write to a leg: when the leg fails, and for all active legs when the device stops.
 *
 * After the daemon is killed, the active legs have no stamps, and only the write-intent bitmap says
 * where they may differ. Comparing the timestamps of the legs would not help, because a resync or
 * repair writes to only one leg, and filesystems persist timestamps much later than data.
 *
 * A disk's counter is useless after a reboot, and that of a partition covers the whole disk. NBD
 * exports have no counter at all. Such a leg is judged by its first 2 MiB instead (modified.ts).
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import type { FileDevice } from '../../host/files/file-device.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import type { DeviceRecordWriter, WriteStamp } from '../../state/device-record.ts';
import { readLegIdentity, type LegIdentity } from '../identity.ts';
import type { OpenLegs } from '../open-legs.ts';
import type { FactValue } from './facts.ts';
import { readContentDigests } from './modified.ts';
import { hasPartitions } from './signatures.ts';

/** A leg's identity before it was closed, for comparison with the file or disk found when it is reopened. */
export interface LegBaseline {
  readonly identity: LegIdentity | undefined;
  /** True if other programs had the opportunity to write to the leg since `identity` was read. */
  readonly wasUnlocked: boolean;
}

/**
 * Returns whether `current` is the file or disk of the baseline, unmodified and not shrunk (`same`), or
 * modified (`changed`). Returns undefined if neither is certain.
 */
export function compareWithBaseline(
  { identity, wasUnlocked }: LegBaseline,
  current: LegIdentity,
): 'same' | 'changed' | undefined {
  if (identity === undefined || identity.key === null || identity.key !== current.key)
    return undefined;
  if (wasUnlocked && (identity.written === null || current.written === null)) return undefined;
  if (wasUnlocked && identity.written !== current.written) return 'changed';
  return current.sectors < identity.sectors ? undefined : 'same';
}

/** Returns the fact `stamp` for a leg that cannot be compared with its stamp, or has none. */
export function classifyStamp(stamp: WriteStamp | undefined): FactValue<'stamp'> {
  if (stamp === undefined) return 'none';
  return stamp.wasInUse === true ? 'held' : 'unusable';
}

/**
 * Returns true if the write stamps prove that no other program has changed the signature of a leg.
 * A leg that cannot be read yields false.
 * @param reader the view of the leg through which to read
 */
export async function isAsLeft(
  leg: FileDevice,
  stamps: readonly WriteStamp[],
  reader: BlockDevice,
): Promise<boolean> {
  try {
    const now = await readLegIdentity(leg);
    if (stamps.some(({ key, written }) => key === now.key && written === now.written)) return true;
    if (stamps.every(({ content }) => content === undefined)) return false;
    const { head } = await readContentDigests(reader);
    // The digest does not cover the signatures in partitions.
    return stamps.some(({ content }) => content?.head === head) && !(await hasPartitions(reader));
  } catch {
    return false;
  }
}

/**
 * Carries the recorded stamps of inactive legs over to a device that is starting, if the leg is missing
 * or among the `suspects`. The other inactive legs are stamped again later. All legs of a read-only
 * mirror count as inactive here.
 */
export function restoreInactiveStamps(
  legs: OpenLegs,
  recorded: readonly LegRecord[],
  left: Readonly<Record<string, WriteStamp>> = {},
  suspects: readonly string[] = [],
): void {
  for (const { path, state } of recorded) {
    const stamp = left[path];
    if (stamp === undefined || (isActiveState(state) && !legs.isReadOnly)) continue;
    if (!legs.isOpen(path) || suspects.includes(path))
      legs.setWriteStamp(path, { ...legs.writeStamps.get(path), ...stamp });
  }
}

/**
 * Stamps the open local legs, except inactive legs that have a stamp, and saves the device record.
 * Call this when the device has stopped and all I/O has completed. Errors are ignored, in which
 * case the next start checks the legs as after a crash.
 * @param busy the legs to skip, because they still have I/O in flight
 */
export async function saveWriteStamps(
  legs: OpenLegs,
  recordWriter: DeviceRecordWriter,
  busy: readonly string[] = [],
): Promise<void> {
  for (const { path, state, deviceSectors = 0 } of recordWriter.current.mirror?.legs ?? []) {
    if (busy.includes(path)) continue;
    const device = legs.devices.get(path);
    // A read-only mirror cannot resync a modified leg, so a new stamp must not erase the evidence.
    const isStamped = (!isActiveState(state) || legs.isReadOnly) && legs.writeStamps.has(path);
    if (isStamped || device === undefined || device instanceof RemoteLeg) continue;
    const stamp = await readWriteStamp(device).catch(() => null);
    const reader = legs.getBlockDevice(path) ?? device;
    const content = await readContentDigests(
      reader,
      deviceSectors === 0 ? reader.sectors : deviceSectors - legs.getDataOffset(path),
    ).catch(() => null);
    if (content !== null) legs.setWriteStamp(path, { key: '', written: '', ...stamp, content });
    else if (stamp !== null) legs.setWriteStamp(path, stamp);
  }
  await recordWriter.save().catch(() => undefined);
}

/**
 * Returns the stamp of a leg that the mirror no longer writes to, or null if the leg has no
 * reliable stamp.
 */
export async function readWriteStamp(device: FileDevice): Promise<WriteStamp | null> {
  // Fsync a regular file (`canExtend`) before reading its timestamp. The timestamp is otherwise
  // persisted long after the data, so a power failure could restore an older one. An fsync error on
  // a failed disk is ignored.
  if (device.canExtend) await device.fsync().catch(() => undefined);
  const { key, written, isShared } = await readLegIdentity(device);
  // Use a disk's write counter as a stamp only if the mirror used direct I/O, because a disk counts
  // buffered writes only at writeback, perhaps 30 seconds later.
  const isAllCounted = device.canExtend || device.isDirect;
  return isShared || !isAllCounted || key === null || written === null ? null : { key, written };
}
