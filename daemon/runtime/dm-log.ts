/**
 * The device of a `disk` log in the control thread: opened with the legs, looked at before a mirror is
 * made of it, begun anew where it says nothing of these legs. From then on the data plane writes it.
 *
 * A log is begun anew before the record names it: all zeros, durably. A crash after that finds an
 * empty log, which puts every region in doubt.
 */
import { bytesOfSectors, sectorsFloor } from '../../core/base/units.ts';
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_OP, type ReqOp } from '../../core/block/op.ts';
import { ControlError } from '../../core/control/error.ts';
import { seenMirror, type DeviceRecord } from '../state/device-record.ts';
import { eraseLegs, metadataAt } from '../legs/metadata.ts';
import { probeOrFail } from '../legs/content.ts';
import type { OverwrittenSectors } from '../legs/undo-log.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { readRange, submitAlone } from '../legs/sector-io.ts';
import { withoutNew } from '../legs/blank-check.ts';
import { mirrorLineOf, type MirrorLine } from '../table/table.ts';
import {
  DISK_LOG_COUNT_AT,
  DISK_LOG_HEADER_BYTES,
  diskLogBytes,
  readDiskLog,
  writeDiskLog,
} from '../../core/mirror/bitmap/dm-log-format.ts';
import { atEnd, SET_FILE_BYTES } from '../../core/mirror/format/layout.ts';
import { isNameOf, NO_LEG } from '../../core/mirror/format/superblock.ts';
import type { MirrorRecord } from '../../core/mirror/superblock/update.ts';

/** A mirror line with a `disk` log. */
export interface LoggedMirror extends MirrorLine {
  readonly path: string;
}

/**
 * What is believed of a log that is there.
 * `recorded`: it is that of the set on record. `by-word`: the user's table line names it, as the
 * kernel would read it. `new`: the set is new, so it cannot be its log.
 */
export type LogRule = 'recorded' | 'by-word' | 'new';

export interface LogFound {
  /** The log as it is; null: begun anew. */
  readonly bytes: Uint8Array | null;
  /** Who is in sync, by a daemon without a state directory. */
  readonly record: MirrorRecord | null;
  /** The size of the mirror that `record` describes. */
  readonly recordedSectors?: number;
}

export const NO_LOG: LogFound = { bytes: null, record: null };

/** Undefined: no mirror, or one with the `core` log. The table has been read before. */
export function loggedMirrorOf(table: string): LoggedMirror | undefined {
  const mirror = mirrorLineOf(table);
  const path = mirror?.args.logDevice ?? null;
  return mirror === null || path === null ? undefined : { ...mirror, path };
}

/** Length of a log file that is made: whole blocks of any disk, and a set file at its end. */
export function newLogBytes(sectors: number, regionSectors: number): number {
  return diskLogBytes(Math.ceil(sectors / regionSectors), 4096) + SET_FILE_BYTES;
}

/**
 * Reads the log, or says in one line why it is none of these legs. Changes nothing.
 * @throws ControlError bad-leg, no-leg, would-lose-data, io
 */
export async function lookAtLog(
  mirror: LoggedMirror,
  legs: OpenLegs,
  rule: LogRule,
  force: boolean,
): Promise<LogFound> {
  const { path, regions, args } = mirror;
  const device = deviceOf(mirror, legs);
  const length = diskLogBytes(regions, device.limits.logicalBlockSize);
  if (bytesOfSectors(device.sectors) < length) {
    const has = bytesOfSectors(device.sectors);
    throw new ControlError(
      'bad-leg',
      `log ${path} is too small: it has ${has} bytes, but ${regions} regions need ${length}`,
    );
  }
  const bytes = new Uint8Array(await readRange(device, 0, sectorsFloor(length)));
  const read = readDiskLog(bytes, regions, undefined);
  if (read.kind === 'refused') {
    if (force && rule !== 'recorded') return NO_LOG;
    throw new ControlError('bad-leg', `log ${path}: ${read.reason}`);
  }
  if (!read.wasThere) {
    await refuseOtherData(path, device, bytes, rule, force);
    // On record: an empty log says of no region that it is clean.
    return rule === 'recorded' ? { bytes: new Uint8Array(length), record: null } : NO_LOG;
  }
  if (rule === 'recorded') return { bytes, record: null };
  const served = await servedRecord(device, mirror, bytes);
  if (served !== null) return served;
  if (force && rule === 'new') return NO_LOG;
  if (rule === 'new') {
    throw new ControlError(
      'would-lose-data',
      `log ${path} is the dirty log of another mirror (${read.stored} regions). To overwrite it, use --force`,
    );
  }
  if (read.stored !== regions && read.stored <= Number.MAX_SAFE_INTEGER && !force) {
    throw new ControlError(
      'would-lose-data',
      `log ${path} belongs to a mirror with ${read.stored} regions, but this ` +
        `mirror has ${regions}. To use it anyway, use --force`,
    );
  }
  return args.sync === undefined ? { bytes, record: null } : NO_LOG;
}

/**
 * Makes the device say what was found, durably, before anybody is told of the set. `kept`: gets what it said.
 * @throws ControlError io
 */
export async function settleLog(
  mirror: LoggedMirror,
  legs: OpenLegs,
  found: LogFound,
  kept?: OverwrittenSectors,
): Promise<void> {
  const device = deviceOf(mirror, legs);
  const { regions } = mirror;
  const length = diskLogBytes(regions, device.limits.logicalBlockSize);
  await kept?.keep(device, 0, sectorsFloor(length + 511));
  if (found.bytes === null) {
    await writeInOrder(device, new Uint8Array(length), 'header-first');
    return;
  }
  const read = readDiskLog(found.bytes, regions, undefined);
  if (read.kind === 'refused') return;
  // Of another length its bits were taken back: on the device, too, before the record says that they are of this one.
  if (read.wasThere && read.stored === regions) return;
  const image = found.bytes.slice();
  // Where the header is not there no bit may be believed when it comes.
  writeDiskLog(image, read.dirty);
  await writeInOrder(device, image, read.wasThere ? 'header-last' : 'header-first');
}

/**
 * The bytes of the log of a set on record, ready to be written on; null: it has none. `isAllInDoubt`: whatever it says.
 * @throws ControlError bad-leg, io
 */
export async function openRecordedLog(
  { table, keys }: DeviceRecord,
  legs: OpenLegs,
  isAllInDoubt: boolean,
): Promise<Uint8Array | null> {
  const log = loggedMirrorOf(table.join('\n'));
  if (log === undefined) return null;
  const found = await lookAtLog(log, legs, 'recorded', false);
  const [known = '', now = ''] = [keys[log.path], legs.keys.get(log.path)];
  const isOther = known !== '' && now !== '' && known !== now;
  // One that has its header alone we may have begun ourselves, in a start that was refused later.
  const isEmpty = found.bytes?.subarray(DISK_LOG_HEADER_BYTES).every((byte) => byte === 0) ?? true;
  if (isOther && !isEmpty) {
    throw new ControlError(
      'bad-leg',
      `log ${log.path} is not the file or disk that was previously at this path, and is not ` +
        'empty. To use it, fill it with zeros, which causes a full resync',
    );
  }
  if (isAllInDoubt) found.bytes?.fill(0);
  await settleLog(log, legs, found);
  return found.bytes;
}

/**
 * Who was in sync when a daemon without a state directory had these legs last: its set file is the end of the log. A
 * leg that it did not have lacks everything. Null: none is there, or it is of other legs.
 */
async function servedRecord(
  device: BlockDevice,
  { args, sectors }: LoggedMirror,
  bytes: Uint8Array,
): Promise<LogFound | null> {
  const [found] = await metadataAt([{ device }]);
  if (found?.kind !== 'superblock' || found.superblock.legUuid !== NO_LEG) return null;
  const word = found.superblock;
  const listed = args.legs.map((leg) => {
    const uuid = word.legs.find(({ name }) => isNameOf(name, leg.path))?.uuid ?? '';
    return { ...leg, uuid, deviceSectors: 0 };
  });
  if (listed.every(({ uuid }) => uuid === '')) return null;
  // Of regions of another size, or of a longer mirror, nobody can tell: the log knows of none.
  const isSame = word.dataSectors === sectors && word.regionSectors === args.regionSectors;
  if (!isSame) bytes.fill(0, DISK_LOG_COUNT_AT, DISK_LOG_HEADER_BYTES);
  const record = await withoutNew(seenMirror(listed, word), device.name);
  return { bytes, record, recordedSectors: word.dataSectors };
}

/**
 * A daemon without a state directory has its set file at the end of the log.
 * @throws ControlError bad-leg: it is too short for that
 */
export function refuseWithoutRoom(mirror: LoggedMirror, legs: OpenLegs): void {
  const { sectors, limits } = deviceOf(mirror, legs);
  const wanted = diskLogBytes(mirror.regions, limits.logicalBlockSize) + SET_FILE_BYTES;
  const has = bytesOfSectors(sectors);
  if (has >= wanted) return;
  throw new ControlError(
    'bad-leg',
    `log ${mirror.path} is too small to also store the leg states: it has ${has} bytes, but needs ${wanted}`,
  );
}

/** The end of the log says nothing any more of who is in sync. */
export async function forgetServed(
  mirror: LoggedMirror,
  legs: OpenLegs,
  kept?: OverwrittenSectors,
): Promise<void> {
  const log = atEnd(deviceOf(mirror, legs));
  const [found] = await metadataAt([log]);
  if (found?.kind === 'none') return;
  await kept?.keepSuperblocks([log]);
  await eraseLegs([log]);
}

async function refuseOtherData(
  path: string,
  device: BlockDevice,
  bytes: Uint8Array,
  rule: LogRule,
  force: boolean,
): Promise<void> {
  if (force && rule !== 'recorded') return;
  const found = (await probeOrFail(device, `log ${path}`))?.description;
  const magic = new DataView(bytes.buffer, bytes.byteOffset).getUint32(0, true);
  if (found === undefined && magic === 0) return;
  const what =
    found ??
    `unknown data (it starts with 0x${magic.toString(16).padStart(8, '0')}) instead of a dirty log`;
  if (rule === 'recorded') {
    throw new ControlError(
      'bad-leg',
      `log ${path} contains ${what}. To use it, fill it with zeros, which causes a full resync`,
    );
  }
  throw new ControlError(
    'would-lose-data',
    `log ${path} contains ${what}. To overwrite it, use --force`,
  );
}

function deviceOf({ path }: LoggedMirror, legs: OpenLegs): BlockDevice {
  const device = legs.devices.get(path);
  if (device === undefined) throw new ControlError('no-leg', `log ${path} is missing`);
  return device;
}

const STEP_SECTORS = 2048;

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
      const count = Math.min(end - at, device.limits.maxSectors, STEP_SECTORS);
      const start = bytesOfSectors(at);
      await submit(device, REQ_OP.WRITE, at, bytes.slice(start, start + bytesOfSectors(count)));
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
