/**
 * The device of a `disk` log in the control thread: opened with the legs, looked at before a mirror is
 * made of it, begun anew where it says nothing of these legs. From then on the data plane writes it.
 *
 * A log is begun anew before the record names it: all zeros, durably. A crash after that finds an
 * empty log, which puts every region in doubt.
 */
import { sectorsToBytes, sectorsFloor } from '../../core/base/units.ts';
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_OP, type ReqOp } from '../../core/block/op.ts';
import { ControlError } from '../../core/control/error.ts';
import { buildMirrorState, type DeviceRecord } from '../state/device-record.ts';
import { eraseLegMetadata, readLegsMetadata } from '../legs/metadata.ts';
import { probeOrFail } from '../legs/content.ts';
import type { SectorUndoLog } from '../legs/undo-log.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { readRange, submitAlone } from '../legs/sector-io.ts';
import { demoteBlankLegs } from '../legs/blank-check.ts';
import { parseMirrorLine, type MirrorLine } from '../table/table.ts';
import {
  DISK_LOG_COUNT_OFFSET,
  DISK_LOG_HEADER_BYTES,
  computeDiskLogBytes,
  decodeDiskLog,
  encodeDiskLog,
} from '../../core/mirror/bitmap/dm-log-format.ts';
import { locateAtDeviceEnd, STATE_FILE_BYTES } from '../../core/mirror/format/layout.ts';
import { matchesLegName, NO_LEG_UUID } from '../../core/mirror/format/superblock.ts';
import type { SuperblockUpdate } from '../../core/mirror/superblock/update.ts';

/** A mirror line with a `disk` log. */
export interface DiskLogMirrorLine extends MirrorLine {
  readonly path: string;
}

/**
 * What is believed of a log that is there.
 * `recorded`: it is that of the set on record. `by-word`: the user's table line names it, as the
 * kernel would read it. `new`: the set is new, so it cannot be its log.
 */
export type LogTrustPolicy = 'recorded' | 'by-word' | 'new';

export interface LoadedDiskLog {
  /** The log as it is; null: begun anew. */
  readonly bytes: Uint8Array | null;
  /** Who is in sync, by a daemon without a state directory. */
  readonly record: SuperblockUpdate | null;
  /** The size of the mirror that `record` describes. */
  readonly recordedSectors?: number;
}

export const NO_LOG: LoadedDiskLog = { bytes: null, record: null };

/** Undefined: no mirror, or one with the `core` log. The table has been read before. */
export function parseDiskLogMirror(table: string): DiskLogMirrorLine | undefined {
  const mirror = parseMirrorLine(table);
  const path = mirror?.args.logDevice ?? null;
  return mirror === null || path === null ? undefined : { ...mirror, path };
}

/** Length of a log file that is made: whole blocks of any disk, and a set file at its end. */
export function computeLogFileBytes(sectors: number, regionSectors: number): number {
  return computeDiskLogBytes(Math.ceil(sectors / regionSectors), 4096) + STATE_FILE_BYTES;
}

/**
 * Reads the log, or says in one line why it is none of these legs. Changes nothing.
 * @throws ControlError bad-leg, no-leg, would-lose-data, io
 */
export async function loadDiskLog(
  mirror: DiskLogMirrorLine,
  legs: OpenLegs,
  policy: LogTrustPolicy,
  force: boolean,
): Promise<LoadedDiskLog> {
  const { path, regions, args } = mirror;
  const device = getLogDevice(mirror, legs);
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
    // On record: an empty log says of no region that it is clean.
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
        `mirror has ${regions}. To use it anyway, use --force`,
    );
  }
  return args.sync === undefined ? { bytes, record: null } : NO_LOG;
}

/**
 * Makes the device say what was found, durably, before anybody is told of the set. `kept`: gets what it said.
 * @throws ControlError io
 */
export async function initializeDiskLog(
  mirror: DiskLogMirrorLine,
  legs: OpenLegs,
  found: LoadedDiskLog,
  undoLog?: SectorUndoLog,
): Promise<void> {
  const device = getLogDevice(mirror, legs);
  const { regions } = mirror;
  const length = computeDiskLogBytes(regions, device.limits.logicalBlockSize);
  await undoLog?.save(device, 0, sectorsFloor(length + 511));
  if (found.bytes === null) {
    await writeInOrder(device, new Uint8Array(length), 'header-first');
    return;
  }
  const read = decodeDiskLog(found.bytes, regions, undefined);
  if (read.kind === 'refused') return;
  // Of another length its bits were taken back: on the device, too, before the record says that they are of this one.
  if (read.isExisting && read.storedRegionCount === regions) return;
  const image = found.bytes.slice();
  // Where the header is not there no bit may be believed when it comes.
  encodeDiskLog(image, read.dirty);
  await writeInOrder(device, image, read.isExisting ? 'header-last' : 'header-first');
}

/**
 * The bytes of the log of a set on record, ready to be written on; null: it has none. `isAllInDoubt`: whatever it says.
 * @throws ControlError bad-leg, io
 */
export async function openRecordedLog(
  { table, keys }: DeviceRecord,
  legs: OpenLegs,
  isAllDirty: boolean,
): Promise<Uint8Array | null> {
  const log = parseDiskLogMirror(table.join('\n'));
  if (log === undefined) return null;
  const found = await loadDiskLog(log, legs, 'recorded', false);
  const [recordedKey = '', currentKey = ''] = [keys[log.path], legs.keys.get(log.path)];
  const isOtherDevice = recordedKey !== '' && currentKey !== '' && recordedKey !== currentKey;
  // One that has its header alone we may have begun ourselves, in a start that was refused later.
  const isEmpty = found.bytes?.subarray(DISK_LOG_HEADER_BYTES).every((byte) => byte === 0) ?? true;
  if (isOtherDevice && !isEmpty) {
    throw new ControlError(
      'bad-leg',
      `log ${log.path} is not the file or disk that was previously at this path, and is not ` +
        'empty. To use it, fill it with zeros, which causes a full resync',
    );
  }
  if (isAllDirty) found.bytes?.fill(0);
  await initializeDiskLog(log, legs, found);
  return found.bytes;
}

/**
 * Who was in sync when a daemon without a state directory had these legs last: its set file is the end of the log. A
 * leg that it did not have lacks everything. Null: none is there, or it is of other legs.
 */
async function readLogLegStates(
  device: BlockDevice,
  { args, sectors }: DiskLogMirrorLine,
  bytes: Uint8Array,
): Promise<LoadedDiskLog | null> {
  const [found] = await readLegsMetadata([{ device }]);
  if (found?.kind !== 'superblock' || found.superblock.legUuid !== NO_LEG_UUID) return null;
  const superblock = found.superblock;
  const listed = args.legs.map((leg) => {
    const uuid = superblock.legs.find(({ name }) => matchesLegName(name, leg.path))?.uuid ?? '';
    return { ...leg, uuid, deviceSectors: 0 };
  });
  if (listed.every(({ uuid }) => uuid === '')) return null;
  // Of regions of another size, or of a longer mirror, nobody can tell: the log knows of none.
  const hasSameGeometry =
    superblock.dataSectors === sectors && superblock.regionSectors === args.regionSectors;
  if (!hasSameGeometry) bytes.fill(0, DISK_LOG_COUNT_OFFSET, DISK_LOG_HEADER_BYTES);
  const record = await demoteBlankLegs(buildMirrorState(listed, superblock), device.name);
  return { bytes, record, recordedSectors: superblock.dataSectors };
}

/**
 * A daemon without a state directory has its set file at the end of the log.
 * @throws ControlError bad-leg: it is too short for that
 */
export function checkLogFitsState(mirror: DiskLogMirrorLine, legs: OpenLegs): void {
  const { sectors, limits } = getLogDevice(mirror, legs);
  const requiredBytes =
    computeDiskLogBytes(mirror.regions, limits.logicalBlockSize) + STATE_FILE_BYTES;
  const actualBytes = sectorsToBytes(sectors);
  if (actualBytes >= requiredBytes) return;
  throw new ControlError(
    'bad-leg',
    `log ${mirror.path} is too small to also store the leg states: it has ${actualBytes} bytes, but needs ${requiredBytes}`,
  );
}

/** The end of the log says nothing any more of who is in sync. */
export async function eraseLogLegStates(
  mirror: DiskLogMirrorLine,
  legs: OpenLegs,
  undoLog?: SectorUndoLog,
): Promise<void> {
  const log = locateAtDeviceEnd(getLogDevice(mirror, legs));
  const [found] = await readLegsMetadata([log]);
  if (found?.kind === 'none') return;
  await undoLog?.saveSuperblocks([log]);
  await eraseLegMetadata([log]);
}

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

function getLogDevice({ path }: DiskLogMirrorLine, legs: OpenLegs): BlockDevice {
  const device = legs.devices.get(path);
  if (device === undefined) throw new ControlError('no-leg', `log ${path} is missing`);
  return device;
}

const MAX_WRITE_SECTORS = 2048;

/** `header-last`: the new length of the log counts only when all its bits are there. */
async function writeInOrder(
  device: BlockDevice,
  bytes: Uint8Array,
  order: 'header-first' | 'header-last',
): Promise<void> {
  const head = sectorsFloor(device.limits.logicalBlockSize);
  const parts = [
    [0, head],
    [head, sectorsFloor(bytes.length)],
  ] as const;
  for (const [from, end] of order === 'header-first' ? parts : [...parts].reverse()) {
    for (let at = from; at < end;) {
      const count = Math.min(end - at, device.limits.maxSectors, MAX_WRITE_SECTORS);
      const start = sectorsToBytes(at);
      await submit(device, REQ_OP.WRITE, at, bytes.slice(start, start + sectorsToBytes(count)));
      at += count;
    }
    await submit(device, REQ_OP.FLUSH, 0, null);
  }
}

/** @throws ControlError io */
async function submit(
  device: BlockDevice,
  op: ReqOp,
  sector: number,
  bytes: Uint8Array | null,
): Promise<void> {
  const errno = await submitAlone(device, op, sector, bytes);
  if (errno === ERRNO.OK) return;
  throw new ControlError('io', `log ${device.name} cannot be written: ${errnoName(errno)}`);
}
