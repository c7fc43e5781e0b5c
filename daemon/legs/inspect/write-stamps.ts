/**
 * Remembers how the mirror has left a plain leg, so that later writes by other programs can be detected.
 *
 * A "write stamp" holds the identity and the modification time of a file, and is saved in the device record. A
 * stamp is taken after the mirror's last write to a leg: when the leg fails, and for all active legs when the
 * device stops. At a stop, a plain file or disk also gets digests of its first 2 MiB and of its superblocks, which
 * need no checksums.
 *
 * A crash leaves no stamps. The time in the superblock then takes their place.
 */
import { createHash } from 'node:crypto';
import { fstat } from 'node:fs';
import { uptime } from 'node:os';
import { promisify } from 'node:util';
import { fallBackOn, isOperationalError } from '../../../core/base/expected-errors.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { isControlError } from '../../../core/control/error.ts';
import { locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { FileDevice } from '../../host/files/file-device.ts';
import type { ContentDigests, DeviceRecordWriter, WriteStamp } from '../../state/device-record.ts';
import { identifyFile } from '../identity.ts';
import type { LegDevice } from '../open-leg.ts';
import type { OpenLegs } from '../open-legs.ts';
import { readRange } from '../sector-io.ts';
import type { FactValue } from './facts.ts';
import { HEAD_SECTORS } from './unexpected-data.ts';

/** A mirror that is being written updates its superblocks about every 10 seconds. */
const MAX_SUPERBLOCK_AGE_MS = 60_000;
/** The coarsest resolution of a modification time, which is that of FAT. */
const MTIME_RESOLUTION_MS = 2000;

/**
 * Returns the fact `stamp`.
 * @param stamps the stamps among which a file finds its own by its identity, because legs can swap paths
 * @param atPath the stamp for the leg's path
 * @param superblock the leg's own superblock
 */
export async function classifyStamp(
  device: LegDevice | undefined,
  stamps: readonly WriteStamp[],
  atPath: WriteStamp | undefined,
  superblock: Superblock | undefined,
): Promise<FactValue<'stamp'>> {
  // A daemon has used the leg since such a stamp was taken, on another host or without saving the record.
  const isOutdated = (stamp: WriteStamp): boolean =>
    (superblock?.writtenAtMs ?? 0) > getStampTimeMs(stamp);
  if (atPath !== undefined && wasLeftOut(atPath) && !isOutdated(atPath)) return 'left-out';
  const now = await readFileTime(device).catch(fallBackOn(isOperationalError, null));
  if (now === null) return 'none';
  const stamp = stamps.find(({ key }) => key === now.key);
  if (stamp?.written === now.written) return 'same';
  if (stamp !== undefined && !isOutdated(stamp)) return 'changed';
  if (superblock === undefined) return 'none';
  const writtenMs = Number(now.written) / 1e6;
  if (writtenMs <= superblock.writtenAtMs + MAX_SUPERBLOCK_AGE_MS) return 'early';
  // A power cut can keep the time of the first write after a pause on one leg, and lose it on another.
  const bootMs = Date.now() - uptime() * 1000;
  return writtenMs > bootMs ? 'late' : 'none';
}

/**
 * Returns a time by which the mirror had stopped writing to the leg. An ordinary stamp has no `takenAtMs`, because
 * 1.0.0-rc.2 would refuse the device record after a downgrade.
 */
function getStampTimeMs({ takenAtMs, written, wasInFstab }: WriteStamp): number {
  if (wasInFstab === true) return Infinity;
  return takenAtMs ?? Number(written) / 1e6 + MTIME_RESOLUTION_MS;
}

/** Keeps the daemon from overwriting the leg by itself, even if the evidence cannot be found again. */
export function markAsModified(legs: OpenLegs, path: string): void {
  legs.setWriteStamp(path, { key: '', written: '', takenAtMs: Date.now(), wasModified: true });
}

/** Returns true if the stamp stems from `markAsModified`. */
export function wasLeftOut(stamp: WriteStamp | undefined): boolean {
  return (stamp?.wasModified ?? stamp?.wasInFstab) === true;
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
      legs.setWriteStamp(path, { ...stamp, ...legs.writeStamps.get(path) });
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
    if (isStamped || !(device instanceof FileDevice)) continue;
    const stamp = await readWriteStamp(device).catch(fallBackOn(isOperationalError, null));
    const reader = legs.getBlockDeviceOrAbsent(path);
    const content =
      legs.getDataOffset(path) > 0
        ? null
        : await readContentDigests(reader, deviceSectors || reader.sectors).catch(
            fallBackOn(isControlError, null),
          );
    if (content !== null) legs.setWriteStamp(path, { key: '', written: '', ...stamp, content });
    else if (stamp !== null) legs.setWriteStamp(path, stamp);
  }
  await recordWriter.save();
}

/**
 * Returns the stamp of a file that the mirror no longer writes to, or null for a disk.
 * @throws Error if the file cannot be synced. Its time may then still change, or revert after a reboot.
 */
export async function readWriteStamp(device: FileDevice): Promise<WriteStamp | null> {
  if (device.canExtend) await device.fsync();
  return readFileTime(device);
}

async function readFileTime(device: LegDevice | undefined): Promise<WriteStamp | null> {
  if (!(device instanceof FileDevice) || !device.canExtend) return null;
  const stats = await device.runCall((fd) => promisify(fstat)(fd, { bigint: true }));
  return { key: identifyFile(stats), written: String(stats.mtimeNs) };
}

/**
 * Returns hashes of the first 2 MiB of a leg and of the superblocks that were placed for a size of `sectors`.
 * @throws ControlError with code `io`
 */
export async function readContentDigests(
  device: BlockDevice,
  sectors: number,
): Promise<ContentDigests> {
  const hashRange = async (from: number, to: number): Promise<string> =>
    createHash('sha256')
      .update(await readRange(device, from, to))
      .digest('hex');
  return {
    head: await hashRange(0, Math.min(HEAD_SECTORS, sectors)),
    tail: await hashRange(Math.max(0, locateSuperblocks(sectors).b), sectors),
    sectors,
  };
}
