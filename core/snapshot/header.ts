/*
 * Encodes and decodes the header of a snapshot store (format.md). The header is untrusted input,
 * because a leg can come from anywhere. Decoding therefore checks every field and never throws.
 */

import { crc32c } from '../base/crc32c.ts';
import {
  SNAPSHOT_PURPOSES,
  type Checkpoint,
  type SnapshotIntent,
  type TransferProgress,
} from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { checkIdentity, checkProgress, isSnapshot, MAX_CHECKPOINTS } from './checkpoints.ts';
import { toView } from './io.ts';
import {
  BLOCK_BYTES,
  checkGeometry,
  getHeaderSector,
  HEADER_SECTORS,
  MAX_ERA,
  roundUp,
  type Geometry,
} from './layout.ts';

/** "DMIOSNAP", as two little-endian words. */
const MAGIC = [0x4f494d44, 0x50414e53] as const;
const VERSION = 1;
const OFFSET = { CHECKSUM: 8, VERSION: 12, LENGTH: 16, FIELDS: 20, COUNT: 76 } as const;
export const HEADER_BYTES = HEADER_SECTORS * SECTOR_SIZE;

// The position of a value in one of these lists is its code on disk.
const KINDS = ['snapshot', 'bookmark', 'held'] as const;
const DROP_CAUSES = [null, 'store-full', 'store-damaged', 'store-io-error'] as const;
const INTENTS = [null, 'rollback', 'incoming'] as const;
const PURPOSES = [undefined, ...SNAPSHOT_PURPOSES] as const;
/** Is added to the code of a purpose. */
const MOUNTED = 0x80;
const CHECKSUM_BYTES = 4;

export interface Header extends Geometry {
  /** Increases with every write of the header. */
  readonly sequence: number;
  /** A random number that every sector of the current tables carries. */
  readonly owner: number;
  readonly originSectors: number;
  /** The size of the origin before a growth whose old headers are not zeroed yet, or 0. */
  readonly formerOriginSectors: number;
  /** The size up to which the store grows automatically. 0 stands for one slot per chunk. */
  readonly limitSectors: number;
  readonly checkpoints: readonly Checkpoint[];
  readonly intent: SnapshotIntent | null;
}

/** What the device that holds a header must look like. */
interface HeaderPlace {
  readonly originSectors: number;
  readonly lowerSectors: number;
  readonly logicalBlockSectors: number;
}

/** Reads or writes consecutive little-endian fields. */
class Cursor {
  offset: number = OFFSET.FIELDS;
  /** False once a read has gone beyond the end or met an invalid value. */
  isValid = true;
  private readonly bytes: Uint8Array;

  constructor(bytes: Uint8Array) {
    this.bytes = bytes;
  }

  putNumber(lengthBytes: number, value: number): void {
    for (let i = 0; i < lengthBytes; i += 1) {
      this.bytes[this.offset + i] = Math.floor(value / 256 ** i) % 256;
    }
    this.offset += lengthBytes;
  }

  putText(text: string): void {
    this.putNumber(1, text.length);
    for (let i = 0; i < text.length; i += 1) this.putNumber(1, text.charCodeAt(i));
  }

  getNumber(lengthBytes: number): number {
    let value = 0;
    for (let i = 0; i < lengthBytes; i += 1) value += (this.bytes[this.offset + i] ?? 0) * 256 ** i;
    this.offset += lengthBytes;
    if (this.offset > this.bytes.length || value >= 2 ** 53 - 2 ** 32) this.isValid = false;
    return value;
  }

  getText(): string {
    const codes = Array.from({ length: this.getNumber(1) }, () => this.getNumber(1));
    return String.fromCharCode(...codes);
  }

  getCode<T>(values: readonly [T, ...T[]]): T {
    const code = this.getNumber(1);
    if (code >= values.length) this.isValid = false;
    return values[code] ?? values[0];
  }

  /** Reads a 16-bit count and then that many items, but stops at the first invalid one. */
  getList<T>(getItem: () => T): T[] {
    const items: T[] = [];
    for (let left = this.getNumber(2); left > 0 && this.isValid; left -= 1) items.push(getItem());
    return items;
  }
}

/** Writes the header to the start of `bytes`. Returns its length, padded to whole blocks. */
export function encodeHeader(header: Header, bytes: Uint8Array): number {
  const cursor = new Cursor(bytes);
  cursor.putNumber(8, header.sequence);
  cursor.putNumber(4, header.owner);
  cursor.putNumber(4, header.chunkSectors);
  cursor.putNumber(8, header.maxOriginSectors);
  cursor.putNumber(8, header.endSector);
  cursor.putNumber(8, header.originSectors);
  cursor.putNumber(8, header.formerOriginSectors);
  cursor.putNumber(8, header.limitSectors);
  cursor.putNumber(2, header.checkpoints.length);
  for (const checkpoint of header.checkpoints) {
    cursor.putNumber(4, checkpoint.era);
    cursor.putNumber(8, checkpoint.sectors);
    cursor.putNumber(8, checkpoint.timeMs);
    cursor.putNumber(1, KINDS.indexOf(checkpoint.isHeld ? 'held' : checkpoint.kind));
    cursor.putNumber(1, DROP_CAUSES.indexOf(checkpoint.dropCause));
    for (const text of [checkpoint.id, checkpoint.name, checkpoint.label]) cursor.putText(text);
  }
  const { intent } = header;
  cursor.putNumber(1, INTENTS.indexOf(intent?.kind ?? null));
  if (intent !== null) {
    cursor.putText(intent.snapshotId ?? '');
    cursor.putNumber(2, intent.progress.length);
    for (const { endSector, checkpointId } of intent.progress) {
      cursor.putNumber(8, endSector);
      cursor.putText(checkpointId);
    }
  }
  const view = toView(bytes);
  view.setUint32(0, MAGIC[0], true);
  view.setUint32(4, MAGIC[1], true);
  view.setUint32(OFFSET.VERSION, VERSION, true);
  view.setUint32(OFFSET.LENGTH, cursor.offset, true);
  view.setUint32(OFFSET.CHECKSUM, crc32c(bytes, OFFSET.VERSION, cursor.offset), true);
  const paddedBytes = roundUp(getHeaderLength(bytes), BLOCK_BYTES);
  bytes.fill(0, cursor.offset, paddedBytes);
  encodePurposes(header.checkpoints, bytes, cursor.offset);
  return paddedBytes;
}

function encodePurposes(list: readonly Checkpoint[], bytes: Uint8Array, offset: number): void {
  if (list.every(({ purpose }) => purpose === undefined)) return;
  list.forEach(({ purpose, isMounted }, index) => {
    bytes[offset + index] = PURPOSES.indexOf(purpose) + (isMounted === true ? MOUNTED : 0);
  });
  const end = offset + list.length;
  toView(bytes).setUint32(end, crc32c(bytes, OFFSET.VERSION, end), true);
}

/** Returns `list` with the purposes at `offset`. Without valid ones, no snapshot can be dropped. */
function addPurposes(
  list: readonly Checkpoint[],
  bytes: Uint8Array,
  offset: number,
): readonly Checkpoint[] {
  const end = offset + list.length;
  if (end + CHECKSUM_BYTES > bytes.length) return list;
  if (toView(bytes).getUint32(end, true) !== crc32c(bytes, OFFSET.VERSION, end)) return list;
  return list.map((checkpoint, index) => {
    const code = bytes[offset + index] ?? 0;
    const purpose = PURPOSES[code % MOUNTED];
    if (purpose === undefined || !isSnapshot(checkpoint)) return checkpoint;
    return { ...checkpoint, purpose, ...(code >= MOUNTED && { isMounted: true }) };
  });
}

/** Returns the length in bytes of a header with its purposes, or 0 if the first block is no header. */
export function getHeaderLength(bytes: Uint8Array): number {
  const length = getFieldsLength(bytes);
  const purposeBytes = toView(bytes).getUint16(OFFSET.COUNT, true) + CHECKSUM_BYTES;
  return length === 0 ? 0 : Math.min(length + purposeBytes, HEADER_BYTES);
}

function getFieldsLength(bytes: Uint8Array): number {
  const view = toView(bytes);
  const length = view.getUint32(OFFSET.LENGTH, true);
  const hasMagic = view.getUint32(0, true) === MAGIC[0] && view.getUint32(4, true) === MAGIC[1];
  return hasMagic && length >= OFFSET.FIELDS && length <= HEADER_BYTES ? length : 0;
}

/**
 * Returns the header at the start of `bytes`, or null if it is damaged or does not fit `place`. For
 * an intact header of another format version, returns that version.
 */
export function decodeHeader(bytes: Uint8Array, place: HeaderPlace): Header | number | null {
  const length = getFieldsLength(bytes);
  const view = toView(bytes);
  if (length === 0 || length > bytes.length) return null;
  if (view.getUint32(OFFSET.CHECKSUM, true) !== crc32c(bytes, OFFSET.VERSION, length)) return null;
  const version = view.getUint32(OFFSET.VERSION, true);
  if (version !== VERSION) return version;
  const cursor = new Cursor(bytes.subarray(0, length));
  const header: Header = {
    sequence: cursor.getNumber(8),
    owner: cursor.getNumber(4),
    chunkSectors: cursor.getNumber(4),
    maxOriginSectors: cursor.getNumber(8),
    endSector: cursor.getNumber(8),
    originSectors: cursor.getNumber(8),
    formerOriginSectors: cursor.getNumber(8),
    limitSectors: cursor.getNumber(8),
    checkpoints: cursor.getList(() => decodeCheckpoint(cursor)),
    intent: decodeIntent(cursor),
  };
  const isComplete = cursor.isValid && cursor.offset === length;
  if (!isComplete || !fitsPlace(header, place) || !hasValidLists(header)) return null;
  return { ...header, checkpoints: addPurposes(header.checkpoints, bytes, length) };
}

function decodeCheckpoint(cursor: Cursor): Checkpoint {
  return {
    era: cursor.getNumber(4),
    sectors: cursor.getNumber(8),
    timeMs: cursor.getNumber(8),
    ...decodeKind(cursor.getCode(KINDS)),
    dropCause: cursor.getCode(DROP_CAUSES),
    id: cursor.getText(),
    name: cursor.getText(),
    label: cursor.getText(),
  };
}

function decodeKind(code: (typeof KINDS)[number]): Pick<Checkpoint, 'kind' | 'isHeld'> {
  return code === 'held' ? { kind: 'snapshot', isHeld: true } : { kind: code, isHeld: false };
}

function decodeIntent(cursor: Cursor): SnapshotIntent | null {
  const kind = cursor.getCode(INTENTS);
  if (kind === null) return null;
  const snapshotId = cursor.getText();
  const progress = cursor.getList<TransferProgress>(() => ({
    endSector: cursor.getNumber(8),
    checkpointId: cursor.getText(),
  }));
  return { kind, snapshotId: snapshotId === '' ? null : snapshotId, progress };
}

function fitsPlace(header: Header, place: HeaderPlace): boolean {
  const { originSectors, formerOriginSectors, checkpoints } = header;
  const sizes = [formerOriginSectors, ...checkpoints.map(({ sectors }) => sectors)];
  return (
    originSectors === place.originSectors &&
    originSectors <= header.maxOriginSectors &&
    header.maxOriginSectors < header.endSector &&
    header.endSector <= place.lowerSectors &&
    (formerOriginSectors === 0 || getHeaderSector(formerOriginSectors, 2) <= originSectors) &&
    sizes.every((size) => size <= originSectors && size % place.logicalBlockSectors === 0) &&
    checkGeometry(header) === null
  );
}

function hasValidLists({ checkpoints, intent, originSectors }: Header): boolean {
  const isValid = (checkpoint: Checkpoint, index: number): boolean =>
    checkIdentity(checkpoint) === null &&
    checkpoint.era > (checkpoints[index - 1]?.era ?? 0) &&
    checkpoint.era <= MAX_ERA &&
    checkpoint.sectors >= (checkpoints[index - 1]?.sectors ?? 1) &&
    (checkpoint.dropCause === null || !isSnapshot(checkpoint));
  const snapshots = checkpoints.filter(isSnapshot);
  const pinnedId = intent?.snapshotId ?? null;
  return (
    checkpoints.length <= MAX_CHECKPOINTS &&
    checkpoints.every(isValid) &&
    new Set(checkpoints.map(({ id }) => id)).size === checkpoints.length &&
    new Set(snapshots.map(({ name }) => name)).size === snapshots.length &&
    (pinnedId === null || snapshots.some(({ id }) => id === pinnedId)) &&
    checkProgress(intent?.progress ?? [], originSectors) === null
  );
}
