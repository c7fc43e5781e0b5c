/*
 * Defines the superblock of a leg, encodes and decodes it, and compares the ancestry of two
 * superblocks. ../format.md gives the byte layout, and ../assemble/select-superblock.ts explains
 * how the fields decide an assembly.
 *
 * Every leg stores two copies of an 8 KiB superblock at its end. The superblock identifies the
 * mirror and the leg, and its leg table lists the state of all legs.
 */

import type { LegErrors } from '../../base/status.ts';
import { crc32c } from '../../base/crc32c.ts';
import { assert } from '../../base/assert.ts';
import { isPowerOfTwo } from '../../base/units.ts';
import type { LegState } from '../legs/leg.ts';
import {
  copyBytes,
  getHex,
  getText,
  getU64,
  getUuid,
  putHex,
  putText,
  putU64,
  utf8Length,
} from './bytes.ts';
import {
  getLayoutSectors,
  LABEL_SECTORS,
  computeBitmapLayout,
  locateBitmap,
  MAX_BITMAP_REGIONS,
  MAX_SLOTS,
  SUPERBLOCK_BYTES,
  type SectorRange,
} from './layout.ts';
import type { ScrubCheckpoint } from '../scrub/scrub-report.ts';

export interface UpdateId {
  /** The ID of the incarnation that wrote the update: 16 random hex digits. */
  readonly run: string;
  readonly sequence: number;
}

/** One entry of the leg table: the state of a leg when the superblock was written. */
export interface LegEntry {
  readonly uuid: string;
  readonly slot: number;
  readonly state: LegState;
  readonly writeMostly: boolean;
  /** True if the leg was failed manually. Such a leg is never re-added automatically. */
  readonly failedByHand: boolean;
  /**
   * True if the leg's data counts as a vote when a scrub repairs by majority. A leg can lose its
   * vote when a resync copies data to it, because a copy is not independent evidence.
   */
  readonly hasVote: boolean;
  /** Set if the leg may hold corruption that only a scrub can find. */
  readonly needsScrub?: true;
  /** See `Leg.hasForeignData`. */
  readonly hasForeignData?: true;
  /** The slot of the leg to remove once this leg is in-sync, or null if this leg replaces none. */
  readonly replaces: number | null;
  readonly errors: LegErrors;
  /** The generation at which the leg entered its current state. */
  readonly changedGeneration: number;
  /**
   * For an inactive leg, the mirror's `clearedGeneration` at the time when the leg became inactive.
   * If the leg returns with a lower generation, the bitmaps do not cover all that it has missed,
   * and the leg needs a full resync.
   */
  readonly clearedWhenLeft: number;
  /** The newest update that the leg was known to have stored when this entry was written. */
  readonly last: UpdateId;
  /**
   * The leg's path or URI at the time of writing. A name that may be truncated ends with
   * `TRUNCATION_MARK`.
   */
  readonly name: string;
}

/** The leg UUID in a mirror state file, whose superblock belongs to no particular leg. */
export const NO_LEG_UUID = '00000000-0000-0000-0000-000000000000';

/** A decoded superblock, which describes the mirror, the leg that stores it, and all other legs. */
export interface Superblock {
  readonly mirrorUuid: string;
  readonly mirrorName: string;
  readonly legUuid: string;
  readonly slot: number;
  /** Increases with every update. */
  readonly sequence: number;
  /** Increases whenever a leg changes state, and before bitmap bits are cleared. */
  readonly generation: number;
  /**
   * The latest generation at which bitmap bits may have been cleared. A leg with a lower generation
   * may have missed writes in regions that are no longer marked as dirty.
   */
  readonly clearedGeneration: number;
  /** The ID of the incarnation that wrote this superblock. */
  readonly run: string;
  /** The sequence number of this incarnation's first update. */
  readonly firstSequence: number;
  /** The generation from which this incarnation started. */
  readonly startGeneration: number;
  /**
   * The earlier incarnations from which this one descends, newest first. Each entry is the update
   * of that incarnation from which the next incarnation started.
   */
  readonly history: readonly UpdateId[];
  /** True if all in-sync legs are flushed and identical, and nothing has been written since. */
  readonly clean: boolean;
  /**
   * True if a flush failed on all in-sync legs. Data in dirty regions may then be readable but not
   * durable, and must be rewritten before a flush can succeed.
   */
  readonly lost: boolean;
  /** True if every leg reads zeros in the regions that the bitmap marks as never written. */
  readonly zeroed: boolean;
  /** Set while the bitmap may list space that is not zeroed yet (../zeroing/README.md). */
  readonly isZeroing?: true | undefined;
  /**
   * The time of writing in milliseconds since 1970. It is never used to order superblocks, because
   * clocks can be wrong.
   */
  readonly writtenAtMs: number;
  readonly dataSectors: number;
  /**
   * If the data ends with a snapshot store, the number of sectors before it, which are the ones that
   * clients see. Otherwise 0. The mirror itself treats the store as ordinary data.
   */
  readonly originSectors: number;
  /** The size of this leg's whole device when the metadata was placed at its end. */
  readonly deviceSectors: number;
  /** `LABEL_SECTORS` if a label precedes the data. Undefined means 0. */
  readonly dataOffsetSectors?: number | undefined;
  readonly regionSectors: number;
  /** The progress or result of the last scrub, or null if there has been no scrub. */
  readonly scrub: ScrubCheckpoint | null;
  /**
   * The range on this leg that held metadata before it moved, or null. The mirror zeroes the
   * range before it grows.
   */
  readonly oldMetadata: SectorRange | null;
  /** True if this leg's data checksums are valid for all regions that are not dirty. */
  readonly hasChecksums: boolean;
  /**
   * The mirror's safety options, one byte each. core/control/options.ts assigns the bytes, and the
   * mirror only stores them.
   */
  readonly optionCodes: readonly number[];
  /**
   * The number of sectors at the start of the data in which every written block has a checksum, on
   * the legs with `hasChecksums` and outside dirty regions. Undefined means 0.
   */
  readonly checksumCoveredSectors?: number | undefined;
  /** The bad block list (../bad-blocks.ts) in ascending order. Undefined means an empty list. */
  readonly badBlocks?: readonly SectorRange[] | undefined;
  /**
   * The logical block size that clients see, or undefined if it is not recorded. It must not change
   * with the legs, because partition tables count in logical blocks.
   */
  readonly blockBytes?: number | undefined;
  readonly legs: readonly LegEntry[];
}

/** The option bytes of a superblock that stores no option. */
export const NO_OPTION_CODES: readonly number[] = new Array<number>(16).fill(0);

/** The fields of a superblock that are the same on every leg. */
export type CommonSuperblock = Omit<
  Superblock,
  'legUuid' | 'slot' | 'deviceSectors' | 'dataOffsetSectors' | 'oldMetadata' | 'hasChecksums'
>;

/**
 * Names one of a leg's two superblock copies. One copy stays valid while the other is being
 * written.
 */
export type SuperblockCopy = 'a' | 'b';

export function otherCopy(copy: SuperblockCopy): SuperblockCopy {
  return copy === 'a' ? 'b' : 'a';
}

/** Returns the entry of the leg table with this UUID, or undefined if the leg is not listed. */
export function findLegEntry(
  { legs }: Pick<Superblock, 'legs'>,
  legUuid: string | null,
): LegEntry | undefined {
  return legs.find(({ uuid }) => uuid === legUuid);
}

/** Returns how much of a mirror's `dataSectors` clients see, which is all but the snapshot store. */
export function getImageSectors(
  dataSectors: number,
  state: { readonly originSectors?: number | undefined } | null | undefined,
): number {
  const originSectors = state?.originSectors ?? 0;
  return originSectors === 0 ? dataSectors : originSectors;
}

/** Returns true if the superblock lists the leg that stores it as in-sync. */
export function listsSelfInSync(superblock: Superblock): boolean {
  return findLegEntry(superblock, superblock.legUuid)?.state === 'in-sync';
}

/**
 * Returns true if the superblock `later` has a record of the update `earlier`. That is the case if
 * `descendsFrom` is true. It is also the case if the `last` field of some entry in the leg table is
 * `earlier` or a newer update of the same incarnation. The leg table can thus identify an
 * incarnation that has dropped out of `history`.
 */
export function knowsUpdate(later: Superblock, earlier: UpdateId): boolean {
  return descendsFrom(later, earlier) || later.legs.some(({ last }) => isAtOrAfter(last, earlier));
}

/**
 * Returns true if the superblock `later` descends from the update `earlier`. That is the case if
 * the superblock's own update, or an update in its `history`, is `earlier` or a newer update of the
 * same incarnation. Unlike `knowsUpdate`, this ignores the leg table.
 */
export function descendsFrom(later: Superblock, earlier: UpdateId): boolean {
  return (
    isAtOrAfter(later, earlier) || later.history.some((update) => isAtOrAfter(update, earlier))
  );
}

function isAtOrAfter({ run, sequence }: UpdateId, earlier: UpdateId): boolean {
  return run === earlier.run && earlier.sequence <= sequence;
}

/**
 * Returns true if `a` and `b` come from the same attempt to write an update. A failed update is
 * retried under the same sequence number, and the retry has a higher generation if a leg changed
 * state in between.
 */
export function isSameAttempt(a: Superblock, b: Superblock): boolean {
  return a.run === b.run && a.sequence === b.sequence && a.generation === b.generation;
}

export const MAX_HISTORY = 12;

/**
 * Returns true if the history is full and `earlier` predates its oldest entry, so that ancestry
 * cannot be checked.
 */
export function isBeyondHistory({ history }: Superblock, earlier: UpdateId): boolean {
  const oldest = history.at(-1);
  return (
    oldest !== undefined && history.length >= MAX_HISTORY && earlier.sequence < oldest.sequence
  );
}

/**
 * Returns true if the legs may have been rolled back: `authoritative`, the freshest superblock
 * found on them, has no record of `seen`, the last update that this host remembers. Acknowledged
 * writes may then be missing. Returns false if `seen` is too old to check against the history.
 */
export function hasMissedUpdate(authoritative: Superblock, seen: UpdateId): boolean {
  return !knowsUpdate(authoritative, seen) && !isBeyondHistory(authoritative, seen);
}

const NAME_BYTES = 64;
/** The size of the name field in a leg entry. A longer name also follows the leg table, if it fits. */
const LEG_NAME_BYTES = 48;
/** Appended to a decoded leg name of which only a prefix may have been stored. */
export const TRUNCATION_MARK = '…';

/** Returns true if `name`, from a leg entry, equals `path` or is a truncated form of `path`. */
export function matchesLegName(name: string, path: string): boolean {
  return (
    name === path ||
    (name.endsWith(TRUNCATION_MARK) && path.startsWith(name.slice(0, -TRUNCATION_MARK.length)))
  );
}

const MAGIC = 'DMIODMIR';
/**
 * Replaces `MAGIC` on a removed leg. The device is then no longer a leg. The daemon can still tell
 * that the data is outdated, and `dmio verify` can check the data against the checksums.
 */
const REMOVED_MAGIC = 'DMIOGONE';
const VERSION = 1;
const CRC_OFFSET = 8;
const FLAG_CLEAN = 1;
const FLAG_ZEROED = 2;
const FLAG_LOST_WRITES = 4;
const FLAG_CHECKSUMS = 8;
const FLAG_BAD_BLOCKS = 16;
const FLAG_ZEROING = 32;
const FLAG_LABEL = 64;
/** Every other flag names a feature that a reader must know. */
const KNOWN_FLAGS =
  FLAG_CLEAN |
  FLAG_ZEROED |
  FLAG_LOST_WRITES |
  FLAG_CHECKSUMS |
  FLAG_BAD_BLOCKS |
  FLAG_ZEROING |
  FLAG_LABEL;
const BAD_RANGE_COUNT_OFFSET = SUPERBLOCK_BYTES - 4;
const BAD_RANGE_BYTES = 12;
const HISTORY_OFFSET = 144;
const OPTIONS_OFFSET = 344;
const CHECKSUM_COVERED_OFFSET = 360;
const ORIGIN_OFFSET = 336;
const NAME_OFFSET = 368;
const FIRST_SEQUENCE_OFFSET = 432;
const START_GENERATION_OFFSET = 440;
const SCRUB_OFFSET = 448;
const SCRUB_DONE_SECONDS_OFFSET = 116;
const SCRUB_PRIOR_MISMATCH_OFFSET = 140;
const SCRUB_HOLES_OFFSET = 504;
const BLOCK_SHIFT_OFFSET = 451;
const OLD_METADATA_OFFSET = 488;
/** The codes for a scrub's repair mode. A stored 0 means that no scrub is recorded. */
/** The modes of a scrub. The stored code is the index plus 1. */
const SCRUB_REPAIRS = ['none', 'majority', 'from-leg', 'checksums'] as const;
const SCRUB_STATES = ['stopped', 'done', 'running'] as const;
const HEADER_BYTES = 512;
const ENTRY_BYTES = 120;
const ENTRY_NAME_OFFSET = 72;
const ENTRY_LONG_NAME_OFFSET = 38;
/** Stored as the length of a long name that did not fit after the leg table. */
const LONG_NAME_OMITTED = 0xffff;
const ENTRY_WRITE_MOSTLY = 1;
const ENTRY_FAILED_MANUALLY = 2;
const ENTRY_HAS_VOTE = 4;
const ENTRY_NEEDS_SCRUB = 16;
const ENTRY_FOREIGN_DATA = 32;
/**
 * The byte offsets of the 64-bit fields that must be below 2^53. The plain numbers are the offsets
 * of the sequence number, generation, cleared generation, data size, device size, bitmap location
 * and time of writing.
 */
const U64_FIELD_OFFSETS = [
  56,
  64,
  72,
  80,
  88,
  96,
  120,
  ORIGIN_OFFSET,
  FIRST_SEQUENCE_OFFSET,
  START_GENERATION_OFFSET,
  OLD_METADATA_OFFSET,
  OLD_METADATA_OFFSET + 8,
];
const MAX_U32 = 0xffffffff;
/**
 * The limit for sequence numbers and generations. No mirror reaches it by counting, and a counter
 * that starts below it cannot reach 2^53, from where adding 1 no longer changes a number.
 */
const MAX_COUNTER = 2 ** 52;

/**
 * The leg states, indexed by their on-disk code. Code 0 is invalid, so that an all-zero entry is
 * rejected.
 */
const LEG_STATE_CODES: readonly (LegState | null)[] = [
  null,
  'in-sync',
  'resyncing',
  'failed',
  'missing',
  'stale',
];

/**
 * Encodes the superblock, including its checksum, into the 8192 bytes that start at
 * `bytes[offset]`.
 */
export function encodeSuperblock(superblock: Superblock, bytes: Uint8Array, offset: number): void {
  assert(superblock.legs.length <= MAX_SLOTS, 'more than 64 legs in a superblock');
  const block = bytes.subarray(offset, offset + SUPERBLOCK_BYTES).fill(0);
  const view = new DataView(block.buffer, block.byteOffset, SUPERBLOCK_BYTES);
  const regions = Math.ceil(superblock.dataSectors / superblock.regionSectors);
  putText(block, 0, MAGIC.length, MAGIC);
  view.setUint32(12, VERSION, true);
  view.setUint32(16, SUPERBLOCK_BYTES, true);
  const clean = superblock.clean ? FLAG_CLEAN : 0;
  const lost = superblock.lost ? FLAG_LOST_WRITES : 0;
  const zeroed = superblock.zeroed ? FLAG_ZEROED : 0;
  const zeroing = superblock.isZeroing ? FLAG_ZEROING : 0;
  const checksums = superblock.hasChecksums ? FLAG_CHECKSUMS : 0;
  const label = superblock.dataOffsetSectors === LABEL_SECTORS ? FLAG_LABEL : 0;
  view.setUint32(20, clean | lost | zeroed | zeroing | checksums | label, true);
  putHex(block, 24, superblock.mirrorUuid);
  putHex(block, 40, superblock.legUuid);
  putU64(view, 56, superblock.sequence);
  putU64(view, 64, superblock.generation);
  putU64(view, 72, superblock.clearedGeneration);
  putU64(view, 80, superblock.dataSectors);
  putU64(view, ORIGIN_OFFSET, superblock.originSectors);
  putU64(view, 88, superblock.deviceSectors);
  putU64(view, 96, locateBitmap(getLayoutSectors(superblock), regions));
  view.setUint32(104, superblock.regionSectors, true);
  view.setUint32(108, regions, true);
  view.setUint16(112, superblock.slot, true);
  view.setUint16(114, superblock.legs.length, true);
  putU64(view, 120, superblock.writtenAtMs);
  putHex(block, 128, superblock.run);
  block.set(superblock.optionCodes, OPTIONS_OFFSET);
  putU64(view, CHECKSUM_COVERED_OFFSET, superblock.checksumCoveredSectors ?? 0);
  const history = superblock.history.slice(0, MAX_HISTORY);
  view.setUint16(136, history.length, true);
  putU64(view, FIRST_SEQUENCE_OFFSET, superblock.firstSequence);
  putU64(view, START_GENERATION_OFFSET, superblock.startGeneration);
  for (const [i, update] of history.entries())
    encodeUpdateId(block, view, HISTORY_OFFSET + i * 16, update);
  putText(block, NAME_OFFSET, NAME_BYTES, superblock.mirrorName);
  if (superblock.scrub !== null) encodeScrub(view, superblock.scrub);
  view.setUint8(BLOCK_SHIFT_OFFSET, Math.log2(superblock.blockBytes ?? 1));
  const { oldMetadata } = superblock;
  putU64(view, OLD_METADATA_OFFSET, oldMetadata?.firstSector ?? 0);
  putU64(view, OLD_METADATA_OFFSET + 8, oldMetadata?.sectors ?? 0);
  for (const [i, leg] of superblock.legs.entries()) {
    encodeLegEntry(leg, block, view, HEADER_BYTES + i * ENTRY_BYTES);
  }
  encodeLongNames(superblock.legs, block.subarray(0, encodeBadBlocks(superblock, view)), view);
  view.setUint32(CRC_OFFSET, crc32c(block), true);
}

/** Stores as many ranges as fit behind the leg table, and returns the offset at which they begin. */
function encodeBadBlocks({ badBlocks = [], legs }: Superblock, view: DataView): number {
  const ranges = badBlocks.slice(0, countBadRangeSlots(legs.length));
  if (ranges.length === 0) return SUPERBLOCK_BYTES;
  view.setUint32(20, view.getUint32(20, true) | FLAG_BAD_BLOCKS, true);
  view.setUint32(BAD_RANGE_COUNT_OFFSET, ranges.length, true);
  const start = BAD_RANGE_COUNT_OFFSET - ranges.length * BAD_RANGE_BYTES;
  for (const [i, { firstSector, sectors }] of ranges.entries()) {
    putU64(view, start + i * BAD_RANGE_BYTES, firstSector);
    view.setUint32(start + i * BAD_RANGE_BYTES + 8, Math.min(MAX_U32 - 7, sectors), true);
  }
  return start;
}

/** Returns the number of ranges of bad blocks that fit into a superblock with this many legs. */
export function countBadRangeSlots(legCount: number): number {
  const freeBytes = BAD_RANGE_COUNT_OFFSET - HEADER_BYTES - legCount * ENTRY_BYTES;
  return Math.max(0, Math.floor(freeBytes / BAD_RANGE_BYTES));
}

/** Returns the bad block list, or null unless its ranges are whole blocks of the data, in order. */
function decodeBadBlocks(
  view: DataView,
  legCount: number,
  dataSectors: number,
): SectorRange[] | null {
  if ((view.getUint32(20, true) & FLAG_BAD_BLOCKS) === 0) return [];
  const count = view.getUint32(BAD_RANGE_COUNT_OFFSET, true);
  if (count > countBadRangeSlots(legCount)) return null;
  const ranges: SectorRange[] = [];
  for (let i = count, end = 0; i > 0; i -= 1) {
    const offset = BAD_RANGE_COUNT_OFFSET - i * BAD_RANGE_BYTES;
    const firstSector = getU64(view, offset) ?? -1;
    const sectors = view.getUint32(offset + 8, true);
    if (firstSector < end || sectors === 0 || firstSector % 8 !== 0 || sectors % 8 !== 0)
      return null;
    end = firstSector + sectors;
    if (end > dataSectors) return null;
    ranges.push({ firstSector, sectors });
  }
  return ranges;
}

function encodeScrub(view: DataView, checkpoint: ScrubCheckpoint): void {
  const { repair, region, mismatchedSectors, repairedSectors, unreadableSectors, ranges } =
    checkpoint;
  const { state, doneAtMs, differedBefore, holeSectors } = checkpoint;
  const kind = typeof repair === 'string' ? repair : 'from-leg';
  view.setUint8(SCRUB_OFFSET, SCRUB_REPAIRS.indexOf(kind) + 1);
  view.setUint8(SCRUB_OFFSET + 1, typeof repair === 'string' ? 0 : repair.fromSlot);
  view.setUint8(SCRUB_OFFSET + 2, SCRUB_STATES.indexOf(state));
  view.setUint32(SCRUB_DONE_SECONDS_OFFSET, Math.floor(doneAtMs / 1000), true);
  view.setUint32(SCRUB_PRIOR_MISMATCH_OFFSET, Math.min(MAX_U32, differedBefore), true);
  putU64(view, SCRUB_HOLES_OFFSET, holeSectors);
  view.setUint32(SCRUB_OFFSET + 4, Math.min(MAX_U32, ranges), true);
  const numbers = [region, mismatchedSectors, repairedSectors, unreadableSectors];
  for (const [i, value] of numbers.entries()) putU64(view, SCRUB_OFFSET + 8 + i * 8, value);
}

function decodeBlockBytes(view: DataView): number | undefined {
  const shift = view.getUint8(BLOCK_SHIFT_OFFSET);
  return shift >= 9 && shift <= 16 ? 2 ** shift : undefined;
}

function decodeOldMetadata(view: DataView, bitmapSector: number): SectorRange | null {
  const firstSector = getU64(view, OLD_METADATA_OFFSET) ?? 0;
  const sectors = getU64(view, OLD_METADATA_OFFSET + 8) ?? 0;
  return sectors === 0 || firstSector + sectors > bitmapSector ? null : { firstSector, sectors };
}

/**
 * Returns the scrub checkpoint, or null if there is none or it is out of range, so that the next
 * scrub starts over.
 */
function decodeScrub(view: DataView, regions: number): ScrubCheckpoint | null {
  const kind = SCRUB_REPAIRS[view.getUint8(SCRUB_OFFSET) - 1];
  const fromSlot = view.getUint8(SCRUB_OFFSET + 1);
  const [region, mismatchedSectors, repairedSectors, unreadableSectors] = [8, 16, 24, 32].map(
    (offset) => getU64(view, SCRUB_OFFSET + offset) ?? 0,
  );
  if (kind === undefined || fromSlot >= MAX_SLOTS) return null;
  if (region === undefined || region > regions) return null;
  return {
    state: SCRUB_STATES[view.getUint8(SCRUB_OFFSET + 2)] ?? 'stopped',
    repair: kind === 'from-leg' ? { fromSlot } : kind,
    region,
    mismatchedSectors: mismatchedSectors ?? 0,
    repairedSectors: repairedSectors ?? 0,
    unreadableSectors: unreadableSectors ?? 0,
    holeSectors: getU64(view, SCRUB_HOLES_OFFSET) ?? 0,
    ranges: view.getUint32(SCRUB_OFFSET + 4, true),
    doneAtMs: view.getUint32(SCRUB_DONE_SECONDS_OFFSET, true) * 1000,
    differedBefore: view.getUint32(SCRUB_PRIOR_MISMATCH_OFFSET, true),
  };
}

function encodeLegEntry(leg: LegEntry, block: Uint8Array, view: DataView, offset: number): void {
  putHex(block, offset, leg.uuid);
  view.setUint8(offset + 16, LEG_STATE_CODES.indexOf(leg.state));
  view.setUint8(offset + 17, leg.slot);
  const writeMostly = leg.writeMostly ? ENTRY_WRITE_MOSTLY : 0;
  const failedByHand = leg.failedByHand ? ENTRY_FAILED_MANUALLY : 0;
  const hasVote = leg.hasVote ? ENTRY_HAS_VOTE : 0;
  const needsScrub = leg.needsScrub === true ? ENTRY_NEEDS_SCRUB : 0;
  const foreign = leg.hasForeignData === true ? ENTRY_FOREIGN_DATA : 0;
  view.setUint16(offset + 18, writeMostly | failedByHand | hasVote | needsScrub | foreign, true);
  view.setUint8(offset + 36, leg.replaces === null ? 0 : leg.replaces + 1);
  view.setUint32(offset + 20, Math.min(MAX_U32, leg.errors.read), true);
  view.setUint32(offset + 24, Math.min(MAX_U32, leg.errors.write), true);
  view.setUint32(offset + 28, Math.min(MAX_U32, leg.errors.flush), true);
  view.setUint32(offset + 32, Math.min(MAX_U32, leg.errors.resync), true);
  putU64(view, offset + 40, leg.changedGeneration);
  putU64(view, offset + 48, leg.clearedWhenLeft);
  encodeUpdateId(block, view, offset + 56, leg.last);
  putText(block, offset + ENTRY_NAME_OFFSET, LEG_NAME_BYTES, leg.name);
}

function encodeLongNames(legs: readonly LegEntry[], block: Uint8Array, view: DataView): void {
  let offset = HEADER_BYTES + legs.length * ENTRY_BYTES;
  for (const [i, { name }] of legs.entries()) {
    const bytes = utf8Length(name);
    if (bytes <= LEG_NAME_BYTES) continue;
    const fits = offset + bytes <= block.length;
    const lengthOffset = HEADER_BYTES + i * ENTRY_BYTES + ENTRY_LONG_NAME_OFFSET;
    view.setUint16(lengthOffset, fits ? bytes : LONG_NAME_OMITTED, true);
    if (!fits) continue;
    putText(block, offset, bytes, name);
    offset += bytes;
  }
}

function decodeLongNames(
  legs: readonly LegEntry[],
  block: Uint8Array,
  view: DataView,
): readonly LegEntry[] | null {
  let offset = HEADER_BYTES + legs.length * ENTRY_BYTES;
  const named = legs.map((leg, i) => {
    const bytes = view.getUint16(HEADER_BYTES + i * ENTRY_BYTES + ENTRY_LONG_NAME_OFFSET, true);
    if (bytes === 0) return leg;
    if (bytes === LONG_NAME_OMITTED) return { ...leg, name: leg.name + TRUNCATION_MARK };
    offset += bytes;
    return { ...leg, name: getText(block, offset - bytes, bytes) };
  });
  return offset > SUPERBLOCK_BYTES ? null : named;
}

function encodeUpdateId(block: Uint8Array, view: DataView, offset: number, update: UpdateId): void {
  putHex(block, offset, update.run);
  putU64(view, offset + 8, update.sequence);
}

/**
 * The result of decoding one superblock copy. The kind is 'none' if the magic number is absent, and
 * 'invalid' if the copy is unreadable, corrupt or unsupported.
 */
export type DecodedSuperblock =
  | { readonly kind: 'valid'; readonly superblock: Superblock }
  | { readonly kind: 'none' }
  | InvalidSuperblock;

interface InvalidSuperblock {
  readonly kind: 'invalid';
  readonly reason: string;
  /** True if the read has failed. */
  readonly isUnreadable?: boolean;
  /** True if the device did not respond, so that nothing is known about the superblock. */
  readonly isUnreachable?: boolean;
  /** True if a later version has written the superblock. `reason` then names its version or features. */
  readonly isNewer?: boolean;
  /** The version field of a copy whose checksum does not match. */
  readonly version?: number;
}

/** Returns true if a later version has written the superblock, so that the leg must be left alone. */
export function isNewerFormat(
  found: DecodedSuperblock | LegMetadata,
): found is InvalidSuperblock & { readonly isNewer: true } {
  return found.kind === 'invalid' && found.isNewer === true;
}

/**
 * Replaces the magic number of the encoded superblock at `bytes[offset]` with `REMOVED_MAGIC`. All
 * other bytes stay unchanged, including the checksum.
 */
export function markRemoved(bytes: Uint8Array, offset: number): void {
  putText(bytes, offset, MAGIC.length, REMOVED_MAGIC);
}

/** Decodes a superblock that `markRemoved` has marked. Returns 'none' for anything else. */
export function decodeRemovedSuperblock(
  bytes: Uint8Array,
  offset: number,
  deviceSectors: number,
): DecodedSuperblock {
  if (getText(bytes, offset, MAGIC.length) !== REMOVED_MAGIC) return { kind: 'none' };
  const block = copyBytes(bytes, offset, SUPERBLOCK_BYTES);
  putText(block, 0, MAGIC.length, MAGIC);
  return decodeSuperblock(block, 0, deviceSectors);
}

/**
 * Returns true if `block` starts like a superblock for a device of this size, even a damaged one or that of a
 * removed leg. systemd/udev/dmiod-probe applies the same test.
 */
export function isSuperblockFor(block: Uint8Array, deviceSectors: number): boolean {
  const hasMagic = [MAGIC, REMOVED_MAGIC].includes(getText(block, 0, MAGIC.length));
  return hasMagic && getU64(new DataView(block.buffer, block.byteOffset), 88) === deviceSectors;
}

/**
 * Decodes and validates the superblock at `bytes[offset]`. `deviceSectors` is the size of the whole device from
 * which the caller computed the superblock's location. It must match the size that the superblock
 * records, except in a mirror state file.
 */
export function decodeSuperblock(
  bytes: Uint8Array,
  offset: number,
  deviceSectors: number,
): DecodedSuperblock {
  const block = copyBytes(bytes, offset, SUPERBLOCK_BYTES);
  const view = new DataView(block.buffer);
  if (getText(block, 0, MAGIC.length) !== MAGIC) return { kind: 'none' };
  const version = view.getUint32(12, true);
  const storedCrc = view.getUint32(CRC_OFFSET, true);
  view.setUint32(CRC_OFFSET, 0, true);
  const computedCrc = crc32c(block);
  if (storedCrc !== computedCrc) {
    const reason =
      `superblock checksum mismatch (stored ${formatHex(storedCrc)}, ` +
      `computed ${formatHex(computedCrc)}): torn write or corruption`;
    return { kind: 'invalid', reason, version };
  }
  if (version !== VERSION) return newerFormat(`superblock version ${version}`);
  const features = (view.getUint32(20, true) & ~KNOWN_FLAGS) >>> 0;
  if (features !== 0) return newerFormat(`the required features ${formatHex(features)}`);
  const decoded = decodeFields(block, view, deviceSectors);
  if (decoded.kind !== 'valid') return decoded;
  const { superblock } = decoded;
  if (superblock.originSectors >= superblock.dataSectors)
    return invalid('the snapshot store does not begin within the data area');
  const error = validateDecoded(superblock);
  return error === null ? { kind: 'valid', superblock } : invalid(error);
}

/**
 * Returns an error message if a counter is about to overflow or the leg table lists a leg twice,
 * and otherwise null. Only a crafted superblock has these faults.
 */
function validateDecoded(superblock: Superblock): string | null {
  const { sequence, firstSequence, generation, clearedGeneration, startGeneration } = superblock;
  const { legs, history } = superblock;
  const counters = [
    ...[sequence, firstSequence, generation, clearedGeneration, startGeneration],
    ...history.map((update) => update.sequence),
    ...legs.flatMap((leg) => [leg.changedGeneration, leg.clearedWhenLeft, leg.last.sequence]),
  ];
  if (counters.some((counter) => counter >= MAX_COUNTER))
    return 'a sequence number or generation in the superblock is about to overflow (2^52 or more)';
  const slots = new Set(legs.map(({ slot }) => slot));
  const uuids = new Set(legs.map(({ uuid }) => uuid));
  if (slots.size < legs.length || uuids.size < legs.length)
    return 'the leg table in the superblock lists a slot or a UUID twice';
  return null;
}

function decodeLegTable(
  block: Uint8Array,
  view: DataView,
  legCount: number,
): ReturnType<typeof decodeLongNames> {
  const legs = Array.from({ length: legCount }, (_, i) =>
    decodeLegEntry(block, view, HEADER_BYTES + i * ENTRY_BYTES),
  );
  return decodeLongNames(
    legs.filter((leg) => leg !== null),
    block,
    view,
  );
}

/**
 * Decodes and validates the fields. The checksum has already matched, so an invalid value here is
 * not the result of a torn write.
 */
function decodeFields(block: Uint8Array, view: DataView, deviceSectors: number): DecodedSuperblock {
  const areNumbersSafe = U64_FIELD_OFFSETS.every((offset) => getU64(view, offset) !== null);
  if (!areNumbersSafe) return invalid('a superblock field is out of range (2^53 or more)');
  const readU64 = (offset: number): number => getU64(view, offset) ?? 0;
  const dataSectors = readU64(80);
  const recordedSectors = readU64(88);
  const regionSectors = view.getUint32(104, true);
  const regions = view.getUint32(108, true);
  const legUuid = getUuid(block, 40);
  if (legUuid !== NO_LEG_UUID && recordedSectors !== deviceSectors)
    return wrongDeviceSize(recordedSectors, deviceSectors);
  const flags = view.getUint32(20, true);
  const dataOffsetSectors = (flags & FLAG_LABEL) === 0 ? 0 : LABEL_SECTORS;
  const layoutSectors = recordedSectors - dataOffsetSectors;
  const error = validateGeometry(dataSectors, regionSectors, regions, layoutSectors, readU64(96));
  if (error !== null) return invalid(error);
  const slot = view.getUint16(112, true);
  const legCount = view.getUint16(114, true);
  const historyLength = view.getUint16(136, true);
  if (slot >= MAX_SLOTS || legCount > MAX_SLOTS || historyLength > MAX_HISTORY) {
    return invalid(
      `superblock fields are out of range (slot ${slot}, ${legCount} legs, ${historyLength} history entries)`,
    );
  }
  const namedLegs = decodeLegTable(block, view, legCount);
  const history = Array.from({ length: historyLength }, (_, i) =>
    decodeUpdateId(block, view, HISTORY_OFFSET + i * 16),
  );
  if (namedLegs === null || namedLegs.length < legCount)
    return invalid('the leg table in the superblock has an invalid entry');
  const badBlocks = decodeBadBlocks(view, legCount, dataSectors);
  if (badBlocks === null) return invalid('the bad block list in the superblock is invalid');
  return {
    kind: 'valid',
    superblock: {
      mirrorUuid: getUuid(block, 24),
      mirrorName: getText(block, NAME_OFFSET, NAME_BYTES),
      legUuid,
      slot,
      sequence: readU64(56),
      generation: readU64(64),
      clearedGeneration: readU64(72),
      run: getHex(block, 128, 8),
      firstSequence: readU64(FIRST_SEQUENCE_OFFSET),
      startGeneration: readU64(START_GENERATION_OFFSET),
      history,
      clean: (flags & FLAG_CLEAN) !== 0,
      lost: (flags & FLAG_LOST_WRITES) !== 0,
      zeroed: (flags & FLAG_ZEROED) !== 0,
      ...((flags & FLAG_ZEROING) !== 0 && { isZeroing: true as const }),
      writtenAtMs: readU64(120),
      dataSectors,
      originSectors: readU64(ORIGIN_OFFSET),
      deviceSectors: recordedSectors,
      ...(dataOffsetSectors > 0 && { dataOffsetSectors }),
      regionSectors,
      scrub: decodeScrub(view, regions),
      hasChecksums: (flags & FLAG_CHECKSUMS) !== 0,
      checksumCoveredSectors: readU64(CHECKSUM_COVERED_OFFSET) || undefined,
      ...(badBlocks.length > 0 && { badBlocks }),
      oldMetadata: decodeOldMetadata(view, readU64(96)),
      optionCodes: NO_OPTION_CODES.map((_, i) => view.getUint8(OPTIONS_OFFSET + i)),
      blockBytes: decodeBlockBytes(view),
      legs: namedLegs,
    },
  };
}

function validateGeometry(
  dataSectors: number,
  regionSectors: number,
  regions: number,
  layoutSectors: number,
  bitmapSector: number,
): string | null {
  if (dataSectors === 0 || !isPowerOfTwo(regionSectors))
    return 'the data size is 0, or the region size is not a power of two';
  if (regions !== Math.ceil(dataSectors / regionSectors) || regions > MAX_BITMAP_REGIONS) {
    return `${regions} regions of ${regionSectors} sectors do not match the data size of ${dataSectors} sectors`;
  }
  if (bitmapSector !== locateBitmap(layoutSectors, regions) || bitmapSector < dataSectors) {
    return (
      `the write-intent bitmap (${computeBitmapLayout(regions).totalSectors} sectors) ` +
      `has an invalid location, sector ${bitmapSector}`
    );
  }
  return null;
}

function decodeLegEntry(block: Uint8Array, view: DataView, offset: number): LegEntry | null {
  const state = LEG_STATE_CODES[view.getUint8(offset + 16)] ?? null;
  const slot = view.getUint8(offset + 17);
  const changedGeneration = getU64(view, offset + 40);
  const clearedWhenLeft = getU64(view, offset + 48);
  const flags = view.getUint16(offset + 18, true);
  const replaces = view.getUint8(offset + 36);
  if (state === null || slot >= MAX_SLOTS || replaces > MAX_SLOTS) return null;
  if (changedGeneration === null || clearedWhenLeft === null) return null;
  return {
    uuid: getUuid(block, offset),
    slot,
    state,
    writeMostly: (flags & ENTRY_WRITE_MOSTLY) !== 0,
    failedByHand: (flags & ENTRY_FAILED_MANUALLY) !== 0,
    hasVote: (flags & ENTRY_HAS_VOTE) !== 0,
    ...((flags & ENTRY_FOREIGN_DATA) !== 0 && { hasForeignData: true }),
    ...((flags & ENTRY_NEEDS_SCRUB) !== 0 && { needsScrub: true }),
    replaces: replaces === 0 ? null : replaces - 1,
    errors: {
      read: view.getUint32(offset + 20, true),
      write: view.getUint32(offset + 24, true),
      flush: view.getUint32(offset + 28, true),
      resync: view.getUint32(offset + 32, true),
    },
    changedGeneration,
    clearedWhenLeft,
    last: decodeUpdateId(block, view, offset + 56),
    name: getText(block, offset + ENTRY_NAME_OFFSET, LEG_NAME_BYTES),
  };
}

function decodeUpdateId(block: Uint8Array, view: DataView, offset: number): UpdateId {
  return { run: getHex(block, offset, 8), sequence: getU64(view, offset + 8) ?? 0 };
}

function invalid(reason: string): DecodedSuperblock {
  return { kind: 'invalid', reason };
}

function wrongDeviceSize(recordedSectors: number, deviceSectors: number): DecodedSuperblock {
  return invalid(
    `the superblock was written for a device of ${recordedSectors} sectors, ` +
      `but this device has ${deviceSectors}`,
  );
}

function newerFormat(reason: string): DecodedSuperblock {
  return { kind: 'invalid', reason, isNewer: true };
}

function formatHex(value: number): string {
  return `0x${value.toString(16).padStart(8, '0')}`;
}

/**
 * Returns the valid copy with the higher sequence number, or `a` in a tie. If neither copy is
 * valid, an 'invalid' result is preferred to 'none', because it carries a reason.
 *
 * A copy in a newer format wins even over a valid one, which may be left from before the conversion.
 * Two copies that state the same later version need no matching checksums, because that version may
 * compute them differently.
 */
export function pickNewerCopy(a: DecodedSuperblock, b: DecodedSuperblock): DecodedSuperblock {
  const newer = [a, b].find(isNewerFormat);
  if (newer !== undefined) return newer;
  if (a.kind === 'invalid' && b.kind === 'invalid' && a.version === b.version) {
    if ((a.version ?? 0) > VERSION) return newerFormat(`superblock version ${a.version}`);
  }
  if (a.kind === 'valid' && b.kind === 'valid') {
    return b.superblock.sequence > a.superblock.sequence ? b : a;
  }
  if (a.kind === 'valid') return a;
  if (b.kind === 'valid') return b;
  return a.kind === 'invalid' ? a : b;
}

/** The result of probing a device for a superblock, with both copies taken into account. */
export type LegMetadata =
  | {
      readonly kind: 'superblock';
      readonly superblock: Superblock;
      /** The copy that holds `superblock`. The next update overwrites the other copy. */
      readonly copy: SuperblockCopy;
      /**
       * True if both copies hold the same update. This proves that all active legs stored the
       * update, because no leg receives its second copy until all active legs have stored the
       * first.
       */
      readonly isConfirmed?: boolean;
      /** Set if the other copy is unreadable or invalid. That copy may have held a newer update. */
      readonly isOnlyCopy?: true;
    }
  /** The device has no dmiod superblock. */
  | { readonly kind: 'none' }
  | InvalidSuperblock;
