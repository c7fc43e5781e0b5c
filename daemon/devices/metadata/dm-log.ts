/**
 * Validates and initializes the log device of a mirror with a dm-mirror `disk` log, which is a
 * write-intent bitmap on a separate device. A "leg" is one copy of the mirror's data.
 *
 * The log consists of a header and one bit per region, in the kernel's dm-log format, where a set
 * bit means clean. The control (main) thread runs this code before the mirror starts. Afterward,
 * the mirror's I/O thread writes the log.
 *
 * A new log is durably zeroed before the device record (the device's file in the state directory)
 * refers to the log. If the daemon crashes before the mirror has written the log, the zeros mark
 * every region as dirty. A daemon without a state directory (`dmio serve`) also stores the leg
 * states (which legs are in sync) in two superblock copies at the end of the log device.
 */
import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import { ERRNO, errnoName } from '../../../core/base/errno.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { ControlError } from '../../../core/control/error.ts';
import { buildMirrorState } from '../../state/device-record.ts';
import { eraseLegMetadata, readLegsMetadata } from '../../legs/metadata.ts';
import { probeOrFail } from '../../legs/content.ts';
import type { SectorUndoLog } from '../../legs/undo-log.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { readRange, submitOneRequest } from '../../legs/sector-io.ts';
import { demoteBlankLegs } from '../../legs/blank-check.ts';
import {
  DISK_LOG_COUNT_OFFSET,
  DISK_LOG_HEADER_BYTES,
  computeDiskLogBytes,
  decodeDiskLog,
  encodeDiskLog,
} from '../../../core/mirror/bitmap/dm-log-format.ts';
import { locateAtDeviceEnd, STATE_FILE_BYTES } from '../../../core/mirror/format/layout.ts';
import { matchesLegName, NO_LEG_UUID } from '../../../core/mirror/format/superblock.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { countSpecRegions } from '../../table/geometry.ts';
import type { MirrorSpec } from '../../table/spec.ts';

/** A mirror with a `disk` log. `path` is the log device. */
export interface DiskLog extends MirrorSpec {
  readonly path: string;
}

/**
 * Determines how far the existing content of a log device is trusted.
 *
 * - `recorded`: the device record lists the log as belonging to this mirror.
 * - `from-table`: the user's table line names the log, which is then read as the kernel would read it.
 * - `new`: the mirror is new, so an existing log cannot belong to it.
 */
export type LogTrustPolicy = 'recorded' | 'from-table' | 'new';

export interface LoadedDiskLog {
  /** The content of the log, or null if the log must be initialized. */
  readonly bytes: Uint8Array | null;
  /** The leg states that a daemon without a state directory stored on the log device, or null. */
  readonly record: SuperblockUpdate | null;
  /** The size of the mirror that `record` describes. */
  readonly recordedSectors?: number;
}

/** The result for a log device whose content is not used and must be initialized. */
const NO_LOG: LoadedDiskLog = { bytes: null, record: null };

/**
 * Returns the size of a new log file: the log, rounded up to 4 KiB so that it suits any disk, plus
 * space for the leg states.
 */
export function computeLogFileBytes(sectors: number, regionSectors: number): number {
  return computeDiskLogBytes(Math.ceil(sectors / regionSectors), 4096) + STATE_FILE_BYTES;
}

/**
 * Reads the log and checks that the mirror may use it. Writes nothing.
 *
 * A device without a log header must be blank. For such a device, the result is an all-dirty log if
 * the policy is `recorded`, and otherwise NO_LOG. For a device with a valid log, the first matching
 * rule applies:
 *
 * 1. With the policy `recorded`, the log is used.
 * 2. If the device also stores states for these legs, the log and those states are used.
 * 3. With the policy `new`, the log is refused, or discarded with `force`.
 * 4. A log whose region count differs from the mirror's is refused, unless `force` is set.
 * 5. The log is used, unless the table line specifies `sync` or `nosync`.
 * @param force also discard a damaged log or other data on the device, unless the policy is
 *   `recorded`
 * @throws ControlError with code `bad-leg`, `no-leg`, `would-lose-data` or `io`
 */
export async function loadDiskLog(
  mirror: DiskLog,
  legs: OpenLegs,
  policy: LogTrustPolicy,
  force: boolean,
): Promise<LoadedDiskLog> {
  const { path } = mirror;
  const regions = countSpecRegions(mirror);
  const device = legs.getBlockDeviceOrAbsent(mirror.path);
  const length = computeDiskLogBytes(regions, device.limits.logicalBlockSize);
  if (sectorsToBytes(device.sectors) < length) {
    const actualBytes = sectorsToBytes(device.sectors);
    throw new ControlError(
      'bad-leg',
      `log ${path} is too small: it has ${actualBytes} bytes, but ${regions} regions need ${length}`,
    );
  }
  const bytes = new Uint8Array(await readRange(device, 0, sectorsFloor(length)));
  const read = decodeDiskLog(bytes, regions, undefined);
  if (read.kind === 'refused') {
    if (force && policy !== 'recorded') return NO_LOG;
    throw new ControlError('bad-leg', `log ${path}: ${read.reason}`);
  }
  if (!read.isExisting) {
    await checkLogDeviceBlank(path, device, bytes, policy, force);
    // If the log of an existing mirror (`recorded`) is empty, return a zeroed log, which marks
    // every region as dirty.
    return policy === 'recorded' ? { bytes: new Uint8Array(length), record: null } : NO_LOG;
  }
  if (policy === 'recorded') return { bytes, record: null };
  const served = await readLogLegStates(device, mirror, bytes);
  if (served !== null) return served;
  if (force && policy === 'new') return NO_LOG;
  if (policy === 'new') {
    throw new ControlError(
      'would-lose-data',
      `log ${path} is the dirty log of another mirror (${read.storedRegionCount} regions). To overwrite it, use --force`,
    );
  }
  if (
    read.storedRegionCount !== regions &&
    read.storedRegionCount <= Number.MAX_SAFE_INTEGER &&
    !force
  ) {
    throw new ControlError(
      'would-lose-data',
      `log ${path} belongs to a mirror with ${read.storedRegionCount} regions, but this ` +
        `mirror has ${regions}. To continue anyway, use --force`,
    );
  }
  return mirror.sync === undefined ? { bytes, record: null } : NO_LOG;
}

/**
 * Durably writes the result of `loadDiskLog` to the log device. Call this before the device record
 * is written and before the user is told that the mirror exists.
 *
 * If `found.bytes` is null, the log is filled with zeros. Otherwise the log is rewritten with this
 * mirror's region count, unless `found.bytes` already has a header with that count or cannot be
 * decoded.
 * @param undoLog receives the previous content of the device
 * @throws ControlError with code `io`
 */
export async function initializeDiskLog(
  mirror: DiskLog,
  legs: OpenLegs,
  found: LoadedDiskLog,
  undoLog?: SectorUndoLog,
): Promise<void> {
  const device = legs.getBlockDeviceOrAbsent(mirror.path);
  const regions = countSpecRegions(mirror);
  const length = computeDiskLogBytes(regions, device.limits.logicalBlockSize);
  await undoLog?.save(device, 0, sectorsFloor(length + 511));
  if (found.bytes === null) {
    await writeInOrder(device, new Uint8Array(length), 'header-first');
    return;
  }
  const read = decodeDiskLog(found.bytes, regions, undefined);
  if (read.kind === 'refused') return;
  // Rewrite the log if it is empty or its region count differs from the mirror's, because decoding
  // has then marked additional regions as dirty. Those bits must be on the device before the device
  // record declares that the log belongs to this mirror.
  if (read.isExisting && read.storedRegionCount === regions) return;
  const image = found.bytes.slice();
  encodeDiskLog(image, read.dirty);
  // The header goes last, so that a crash cannot leave a valid header in front of old clean bits.
  await writeInOrder(device, image, 'header-last');
}

/**
 * Reads the leg states that a daemon without a state directory stored at the end of the log device,
 * and returns them with the log `bytes`. Returns null if there are no leg states or they list none
 * of these legs.
 *
 * A leg that is not listed there, or that is blank while another leg has data, is marked for a full
 * resync. If the size or region size of the mirror has changed, modifies `bytes` so that all
 * regions are dirty.
 * @throws ControlError with code `no-leg` if the blank legs were the only in-sync legs
 */
async function readLogLegStates(
  device: BlockDevice,
  { legs, sectors, regionSectors }: DiskLog,
  bytes: Uint8Array,
): Promise<LoadedDiskLog | null> {
  const [found] = await readLegsMetadata([{ device }]);
  if (found?.kind !== 'superblock' || found.superblock.legUuid !== NO_LEG_UUID) return null;
  const superblock = found.superblock;
  const listed = legs.map((leg) => {
    const uuid = superblock.legs.find(({ name }) => matchesLegName(name, leg.path))?.uuid ?? '';
    return { ...leg, uuid, deviceSectors: 0 };
  });
  if (listed.every(({ uuid }) => uuid === '')) return null;
  // The bits are meaningless if the size or region size has changed, so set the stored region count
  // to 0, which makes all regions dirty.
  const hasSameGeometry =
    superblock.dataSectors === sectors && superblock.regionSectors === regionSectors;
  if (!hasSameGeometry) bytes.fill(0, DISK_LOG_COUNT_OFFSET, DISK_LOG_HEADER_BYTES);
  const record = await demoteBlankLegs(buildMirrorState(listed, superblock), device.name);
  return { bytes, record, recordedSectors: superblock.dataSectors };
}

/**
 * Throws if the log device has no space for the leg states, which a daemon without a state
 * directory stores there.
 * @throws ControlError with code `bad-leg`
 */
export function checkLogFitsState(mirror: DiskLog, legs: OpenLegs): void {
  const { sectors, limits } = legs.getBlockDeviceOrAbsent(mirror.path);
  const requiredBytes =
    computeDiskLogBytes(countSpecRegions(mirror), limits.logicalBlockSize) + STATE_FILE_BYTES;
  const actualBytes = sectorsToBytes(sectors);
  if (actualBytes >= requiredBytes) return;
  throw new ControlError(
    'bad-leg',
    `log ${mirror.path} is too small to also store the leg states: it has ${actualBytes} bytes, but needs ${requiredBytes}`,
  );
}

/**
 * Erases the leg states at the end of the log device, if there are any, after saving them in
 * `undoLog`.
 */
export async function eraseLogLegStates(
  mirror: DiskLog,
  legs: OpenLegs,
  undoLog?: SectorUndoLog,
): Promise<void> {
  const log = locateAtDeviceEnd(legs.getBlockDeviceOrAbsent(mirror.path));
  const [found] = await readLegsMetadata([log]);
  if (found?.kind === 'none') return;
  await undoLog?.saveSuperblocks([log]);
  await eraseLegMetadata([log]);
}

/**
 * Throws if a device without a log header has a known signature or does not start with zeros.
 * `force` skips the check, unless the policy is `recorded`.
 */
async function checkLogDeviceBlank(
  path: string,
  device: BlockDevice,
  bytes: Uint8Array,
  policy: LogTrustPolicy,
  force: boolean,
): Promise<void> {
  if (force && policy !== 'recorded') return;
  const found = (await probeOrFail(device, `log ${path}`))?.description;
  const magic = new DataView(bytes.buffer, bytes.byteOffset).getUint32(0, true);
  if (found === undefined && magic === 0) return;
  const content =
    found ??
    `unknown data (it starts with 0x${magic.toString(16).padStart(8, '0')}) instead of a dirty log`;
  if (policy === 'recorded') {
    throw new ControlError(
      'bad-leg',
      `log ${path} contains ${content}. To use it, fill it with zeros, which causes a full resync`,
    );
  }
  throw new ControlError(
    'would-lose-data',
    `log ${path} contains ${content}. To overwrite it, use --force`,
  );
}

const MAX_WRITE_SECTORS = 2048;

/**
 * Writes the header block and the rest of the log in the given order, with a flush after each part.
 * `header-first`, which is used for zeroing, invalidates an old log before its bits change.
 * `header-last` ensures that a new region count takes effect only after all bits are durable.
 * @throws ControlError with code `io`
 */
async function writeInOrder(
  device: BlockDevice,
  bytes: Uint8Array,
  order: 'header-first' | 'header-last',
): Promise<void> {
  const submit = async (op: ReqOp, sector: number, data: Uint8Array | null): Promise<void> => {
    const errno = await submitOneRequest(device, op, sector, data);
    if (errno === ERRNO.OK) return;
    throw new ControlError('io', `log ${device.name} cannot be written: ${errnoName(errno)}`);
  };
  const head = sectorsFloor(device.limits.logicalBlockSize);
  const parts = [
    [0, head],
    [head, sectorsFloor(bytes.length)],
  ] as const;
  for (const [from, end] of order === 'header-first' ? parts : [...parts].reverse()) {
    for (let at = from; at < end;) {
      const count = Math.min(end - at, device.limits.maxSectors, MAX_WRITE_SECTORS);
      const start = sectorsToBytes(at);
      await submit(REQ_OP.WRITE, at, bytes.slice(start, start + sectorsToBytes(count)));
      at += count;
    }
    await submit(REQ_OP.FLUSH, 0, null);
  }
}
