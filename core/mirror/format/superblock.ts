import { crc32c } from '../../base/crc32c.ts';
import { assert } from '../../base/assert.ts';
import { isPowerOfTwo } from '../../base/units.ts';
import type { LegState, ErrorCounts } from '../legs/leg.ts';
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
  computeBitmapLayout,
  locateBitmap,
  MAX_BITMAP_REGIONS,
  MAX_SLOTS,
  SUPERBLOCK_BYTES,
  type SectorRange,
} from './layout.ts';
import type { ScrubCheckpoint } from '../scrub/scrub-report.ts';

/** A point in the life of a set: the n-th superblock written, in the run that wrote it. */
export interface UpdateId {
  /** 16 hex digits, drawn at each start of the set. */
  readonly run: string;
  readonly sequence: number;
}

/** A leg as the writer of a superblock saw it. */
export interface LegEntry {
  readonly uuid: string;
  readonly slot: number;
  readonly state: LegState;
  readonly writeMostly: boolean;
  /** Taken out by an operator: nobody else takes it in again. */
  readonly failedByHand: boolean;
  /** It counts when a scrub repairs by the majority (`Leg.hasVote`). */
  readonly hasVote: boolean;
  /** Slot of the leg that leaves when this one is in sync. */
  readonly replaces: number | null;
  readonly errors: ErrorCounts;
  /** The generation with which its state became this one. */
  readonly changedGeneration: number;
  /** While it is out of the set: the set's cleared generation when it left. */
  readonly clearedWhenLeft: number;
  /** The last superblock it was given, as far as the writer knows. */
  readonly last: UpdateId;
  /** Where to look for it: its name when this was written. `CUT` ends one for which there was no room. */
  readonly name: string;
}

/** In place of a leg's uuid, in a set file: it is the word of the whole set. */
export const NO_LEG_UUID = '00000000-0000-0000-0000-000000000000';

/** What a leg says of itself and of the others. format.md has it byte by byte. */
export interface Superblock {
  readonly mirrorUuid: string;
  readonly mirrorName: string;
  readonly legUuid: string;
  readonly slot: number;
  /** Grows with every superblock written. */
  readonly sequence: number;
  /** Grows with every change of who is in sync, and before bits of the map are cleared. */
  readonly generation: number;
  /** No bit of the map was cleared since this generation, but with it. */
  readonly clearedGeneration: number;
  readonly run: string;
  /** Sequence of the first superblock of the run, and the generation the run began with. */
  readonly firstSequence: number;
  readonly startGeneration: number;
  /** Ends of earlier runs this one goes back to, newest first. */
  readonly history: readonly UpdateId[];
  readonly clean: boolean;
  /** Members may not keep what they show of dirty regions: no flush since has gone well. */
  readonly lost: boolean;
  /** Every leg reads zeros wherever the map says never-written. */
  readonly zeroed: boolean;
  /** Milliseconds since 1970, for people only. */
  readonly writtenAtMs: number;
  readonly dataSectors: number;
  readonly deviceSectors: number;
  readonly regionSectors: number;
  /** The last scrub, done or not; null: there was none. */
  readonly scrub: ScrubCheckpoint | null;
  /** Of this leg: its metadata was there before the set grew, and is still to be wiped; null: nothing. */
  readonly oldMetadata: SectorRange | null;
  /** Of this leg: the checksums before its map count wherever the map says clean, or never written. */
  readonly hasChecksums: boolean;
  readonly legs: readonly LegEntry[];
}

/** A superblock but for what each leg says of itself. */
export type CommonSuperblock = Omit<
  Superblock,
  'legUuid' | 'slot' | 'deviceSectors' | 'oldMetadata' | 'hasChecksums'
>;

/** A leg carries its superblock twice: the one is written while the other holds. */
export type SuperblockCopy = 'a' | 'b';

export function otherCopy(copy: SuperblockCopy): SuperblockCopy {
  return copy === 'a' ? 'b' : 'a';
}

/** What the superblock says of the leg. */
export function findLegEntry(
  { legs }: Pick<Superblock, 'legs'>,
  legUuid: string | null,
): LegEntry | undefined {
  return legs.find(({ uuid }) => uuid === legUuid);
}

/** The leg that carries it is in sync by it. */
export function listsSelfInSync(superblock: Superblock): boolean {
  return findLegEntry(superblock, superblock.legUuid)?.state === 'in-sync';
}

/** `later` is `earlier`, or knew it: also where its history has forgotten the run, and a leg was given that last. */
export function knowsUpdate(later: Superblock, earlier: UpdateId): boolean {
  return descendsFrom(later, earlier) || later.legs.some(({ last }) => isAtOrAfter(last, earlier));
}

/** `later` is `earlier`, or its set was started by that one's word: it was not only found on some leg. */
export function descendsFrom(later: Superblock, earlier: UpdateId): boolean {
  return (
    isAtOrAfter(later, earlier) || later.history.some((update) => isAtOrAfter(update, earlier))
  );
}

function isAtOrAfter({ run, sequence }: UpdateId, earlier: UpdateId): boolean {
  return run === earlier.run && earlier.sequence <= sequence;
}

/** Under one number there may have been several attempts, each with more changes than the one before. */
export function isSameAttempt(a: Superblock, b: Superblock): boolean {
  return a.run === b.run && a.sequence === b.sequence && a.generation === b.generation;
}

/** Runs that a superblock remembers. */
export const MAX_HISTORY = 14;

/** `earlier` is of a time of which `later` knows no runs any more. */
export function isBeyondHistory({ history }: Superblock, earlier: UpdateId): boolean {
  const oldest = history.at(-1);
  return (
    oldest !== undefined && history.length >= MAX_HISTORY && earlier.sequence < oldest.sequence
  );
}

/** `ruler` may lack what was acknowledged under the superblock that a host has `seen`. */
export function hasMissedUpdate(authoritative: Superblock, seen: UpdateId): boolean {
  return !knowsUpdate(authoritative, seen) && !isBeyondHistory(authoritative, seen);
}

const NAME_BYTES = 64;
/** Of a name in its entry. */
const LEG_NAME_BYTES = 48;
/** A longer one is whole behind the table, as far as there is room: here it may be cut, before a character of four. */
const MAX_INLINE_NAME_BYTES = LEG_NAME_BYTES - 4;
/** Ends a name of which only the beginning is known. */
export const TRUNCATION_MARK = '…';

/** What a superblock calls the leg at this path: of many long names it has only the beginning. */
export function matchesLegName(name: string, path: string): boolean {
  return (
    name === path ||
    (name.endsWith(TRUNCATION_MARK) && path.startsWith(name.slice(0, -TRUNCATION_MARK.length)))
  );
}

const MAGIC = 'DMIODMIR';
/** In its place on a leg that was removed: it is none any more, but its checksums still tell whether it is good. */
const REMOVED_MAGIC = 'DMIOGONE';
const VERSION = 1;
const CRC_OFFSET = 8;
const FLAG_CLEAN = 1;
const FLAG_ZEROED = 2;
const FLAG_LOST_WRITES = 4;
const FLAG_CHECKSUMS = 8;
const HISTORY_OFFSET = 144;
const NAME_OFFSET = 368;
const FIRST_SEQUENCE_OFFSET = 432;
const START_GENERATION_OFFSET = 440;
const SCRUB_OFFSET = 448;
/** More of the scrub, in places that were free. */
const SCRUB_DONE_SECONDS_OFFSET = 116;
const SCRUB_PRIOR_MISMATCH_OFFSET = 140;
const SCRUB_HOLES_OFFSET = 504;
const OLD_METADATA_OFFSET = 488;
/** Of the repair of a scrub; 0: there is no scrub. */
const SCRUB_REPAIR = { CHECK: 1, MAJORITY: 2, FROM_LEG: 3 } as const;
const HEADER_BYTES = 512;
const ENTRY_BYTES = 120;
const ENTRY_NAME_OFFSET = 72;
const ENTRY_LONG_NAME_OFFSET = 38;
/** In place of the length of a long name: it found no room. */
const LONG_NAME_OMITTED = 0xffff;
const ENTRY_WRITE_MOSTLY = 1;
const ENTRY_FAILED_MANUALLY = 2;
const ENTRY_HAS_VOTE = 4;
const U64_FIELD_OFFSETS = [
  56,
  64,
  72,
  80,
  88,
  96,
  120,
  FIRST_SEQUENCE_OFFSET,
  START_GENERATION_OFFSET,
  OLD_METADATA_OFFSET,
  OLD_METADATA_OFFSET + 8,
];
const MAX_U32 = 0xffffffff;

/** Numbers of format.md; 0 is not a state, so an entry of zeros is seen. */
const LEG_STATE_CODES: readonly (LegState | null)[] = [
  null,
  'in-sync',
  'resyncing',
  'failed',
  'missing',
  'stale',
];

/** The one thing that tells a torn or rotten superblock from a whole one. */
export const SUPERBLOCK_CHECKSUM = {
  matches(stored: number, computed: number): boolean {
    return stored === computed;
  },
};

/** Writes the superblock into bytes[at .. at + 8192). */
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
  view.setUint32(20, clean | lost | zeroed | (superblock.hasChecksums ? FLAG_CHECKSUMS : 0), true);
  putHex(block, 24, superblock.mirrorUuid);
  putHex(block, 40, superblock.legUuid);
  putU64(view, 56, superblock.sequence);
  putU64(view, 64, superblock.generation);
  putU64(view, 72, superblock.clearedGeneration);
  putU64(view, 80, superblock.dataSectors);
  putU64(view, 88, superblock.deviceSectors);
  putU64(view, 96, locateBitmap(superblock.deviceSectors, regions));
  view.setUint32(104, superblock.regionSectors, true);
  view.setUint32(108, regions, true);
  view.setUint16(112, superblock.slot, true);
  view.setUint16(114, superblock.legs.length, true);
  putU64(view, 120, superblock.writtenAtMs);
  putHex(block, 128, superblock.run);
  const history = superblock.history.slice(0, MAX_HISTORY);
  view.setUint16(136, history.length, true);
  putU64(view, FIRST_SEQUENCE_OFFSET, superblock.firstSequence);
  putU64(view, START_GENERATION_OFFSET, superblock.startGeneration);
  for (const [i, update] of history.entries())
    encodeUpdateId(block, view, HISTORY_OFFSET + i * 16, update);
  putText(block, NAME_OFFSET, NAME_BYTES, superblock.mirrorName);
  if (superblock.scrub !== null) encodeScrub(view, superblock.scrub);
  const { oldMetadata } = superblock;
  putU64(view, OLD_METADATA_OFFSET, oldMetadata?.firstSector ?? 0);
  putU64(view, OLD_METADATA_OFFSET + 8, oldMetadata?.sectors ?? 0);
  for (const [i, leg] of superblock.legs.entries()) {
    encodeLegEntry(leg, block, view, HEADER_BYTES + i * ENTRY_BYTES);
  }
  encodeLongNames(superblock.legs, block, view);
  view.setUint32(CRC_OFFSET, crc32c(block), true);
}

function encodeScrub(view: DataView, checkpoint: ScrubCheckpoint): void {
  const { repair, region, mismatchedSectors, repairedSectors, unreadableSectors, ranges } =
    checkpoint;
  const { isDone, doneAtMs, differedBefore, holeSectors } = checkpoint;
  const { CHECK, MAJORITY, FROM_LEG } = SCRUB_REPAIR;
  const kind = repair === 'none' ? CHECK : repair === 'majority' ? MAJORITY : FROM_LEG;
  view.setUint8(SCRUB_OFFSET, kind);
  view.setUint8(SCRUB_OFFSET + 1, typeof repair === 'string' ? 0 : repair.fromSlot);
  view.setUint8(SCRUB_OFFSET + 2, isDone ? 1 : 0);
  view.setUint32(SCRUB_DONE_SECONDS_OFFSET, Math.floor(doneAtMs / 1000), true);
  view.setUint32(SCRUB_PRIOR_MISMATCH_OFFSET, Math.min(MAX_U32, differedBefore), true);
  putU64(view, SCRUB_HOLES_OFFSET, holeSectors);
  view.setUint32(SCRUB_OFFSET + 4, Math.min(MAX_U32, ranges), true);
  const numbers = [region, mismatchedSectors, repairedSectors, unreadableSectors];
  for (const [i, value] of numbers.entries()) putU64(view, SCRUB_OFFSET + 8 + i * 8, value);
}

/** A place that lies in the metadata there is now makes no sense, and is none. */
function decodeOldMetadata(
  firstSector: number,
  sectors: number,
  bitmapSector: number,
): SectorRange | null {
  return sectors === 0 || firstSector + sectors > bitmapSector ? null : { firstSector, sectors };
}

/** A place that makes no sense is none: the scrub begins anew. */
function decodeScrub(view: DataView, regions: number): ScrubCheckpoint | null {
  const kind = view.getUint8(SCRUB_OFFSET);
  const fromSlot = view.getUint8(SCRUB_OFFSET + 1);
  const [region, mismatchedSectors, repairedSectors, unreadableSectors] = [8, 16, 24, 32].map(
    (offset) => getU64(view, SCRUB_OFFSET + offset) ?? 0,
  );
  if (kind < SCRUB_REPAIR.CHECK || kind > SCRUB_REPAIR.FROM_LEG || fromSlot >= MAX_SLOTS)
    return null;
  if (region === undefined || region > regions) return null;
  return {
    isDone: view.getUint8(SCRUB_OFFSET + 2) === 1,
    repair:
      kind === SCRUB_REPAIR.CHECK
        ? 'none'
        : kind === SCRUB_REPAIR.MAJORITY
          ? 'majority'
          : { fromSlot },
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
  view.setUint16(offset + 18, writeMostly | failedByHand | hasVote, true);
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
    if (bytes <= MAX_INLINE_NAME_BYTES) continue;
    const fits = offset + bytes <= SUPERBLOCK_BYTES;
    const lengthOffset = HEADER_BYTES + i * ENTRY_BYTES + ENTRY_LONG_NAME_OFFSET;
    view.setUint16(lengthOffset, fits ? bytes : LONG_NAME_OMITTED, true);
    if (!fits) continue;
    putText(block, offset, bytes, name);
    offset += bytes;
  }
}

/** The legs with their long names. Null: one is said to end beyond the superblock. */
function decodeLongNames(
  legs: readonly LegEntry[],
  block: Uint8Array,
  view: DataView,
): readonly LegEntry[] | null {
  let offset = HEADER_BYTES + legs.length * ENTRY_BYTES;
  const named = legs.map((leg, i) => {
    const bytes = view.getUint16(HEADER_BYTES + i * ENTRY_BYTES + ENTRY_LONG_NAME_OFFSET, true);
    if (bytes === 0 && utf8Length(leg.name) <= MAX_INLINE_NAME_BYTES) return leg;
    // An older program has cut it, perhaps, and put 0 there.
    if (bytes === 0 || bytes === LONG_NAME_OMITTED)
      return { ...leg, name: leg.name + TRUNCATION_MARK };
    offset += bytes;
    return { ...leg, name: getText(block, offset - bytes, bytes) };
  });
  return offset > SUPERBLOCK_BYTES ? null : named;
}

function encodeUpdateId(block: Uint8Array, view: DataView, offset: number, update: UpdateId): void {
  putHex(block, offset, update.run);
  putU64(view, offset + 8, update.sequence);
}

/** What is in the place of a superblock. `none`: nothing of ours, ever or any more. */
export type DecodedSuperblock =
  | { readonly kind: 'valid'; readonly superblock: Superblock }
  | { readonly kind: 'none' }
  | {
      readonly kind: 'invalid';
      readonly reason: string;
      /** Its device did not answer: that says nothing of what it carries. */
      readonly isUnreachable?: boolean;
    };

/** All else stays, the checksum too. */
export function markRemoved(bytes: Uint8Array, offset: number): void {
  putText(bytes, offset, MAGIC.length, REMOVED_MAGIC);
}

/** What a leg that was removed said of itself last. */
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

/** `deviceSectors`: of the device it was read from. */
export function decodeSuperblock(
  bytes: Uint8Array,
  offset: number,
  deviceSectors: number,
): DecodedSuperblock {
  const block = copyBytes(bytes, offset, SUPERBLOCK_BYTES);
  const view = new DataView(block.buffer);
  if (getText(block, 0, MAGIC.length) !== MAGIC) return { kind: 'none' };
  const version = view.getUint32(12, true);
  if (version !== VERSION) {
    return invalid(`unsupported superblock version ${version} (supported: ${VERSION})`);
  }
  const storedCrc = view.getUint32(CRC_OFFSET, true);
  view.setUint32(CRC_OFFSET, 0, true);
  const computedCrc = crc32c(block);
  if (!SUPERBLOCK_CHECKSUM.matches(storedCrc, computedCrc))
    return invalid(
      `superblock checksum mismatch (stored ${formatCrc(storedCrc)}, computed ${formatCrc(computedCrc)}): torn write or corruption`,
    );
  return decodeFields(block, view, deviceSectors);
}

/** The sum is right, so what is wrong from here on was written by somebody else than us. */
function decodeFields(block: Uint8Array, view: DataView, deviceSectors: number): DecodedSuperblock {
  const areNumbersSafe = U64_FIELD_OFFSETS.every((offset) => getU64(view, offset) !== null);
  if (!areNumbersSafe) return invalid('a superblock field is out of range (2^53 or more)');
  const readU64 = (offset: number): number => getU64(view, offset) ?? 0;
  const dataSectors = readU64(80);
  const recordedSectors = readU64(88);
  const regionSectors = view.getUint32(104, true);
  const regions = view.getUint32(108, true);
  const legUuid = getUuid(block, 40);
  const geometryError = validateGeometry(
    dataSectors,
    regionSectors,
    regions,
    recordedSectors,
    readU64(96),
    legUuid === NO_LEG_UUID ? recordedSectors : deviceSectors,
  );
  if (geometryError !== null) return invalid(geometryError);
  const slot = view.getUint16(112, true);
  const legCount = view.getUint16(114, true);
  const historyLength = view.getUint16(136, true);
  if (slot >= MAX_SLOTS || legCount > MAX_SLOTS || historyLength > MAX_HISTORY) {
    return invalid(
      `superblock fields are out of range (slot ${slot}, ${legCount} legs, ${historyLength} history entries)`,
    );
  }
  const legs = Array.from({ length: legCount }, (_, i) =>
    decodeLegEntry(block, view, HEADER_BYTES + i * ENTRY_BYTES),
  );
  const namedLegs = decodeLongNames(
    legs.filter((leg) => leg !== null),
    block,
    view,
  );
  const history = Array.from({ length: historyLength }, (_, i) =>
    decodeUpdateId(block, view, HISTORY_OFFSET + i * 16),
  );
  if (namedLegs === null || namedLegs.length < legCount)
    return invalid('the leg table in the superblock has an invalid entry');
  const flags = view.getUint32(20, true);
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
      writtenAtMs: readU64(120),
      dataSectors,
      deviceSectors: recordedSectors,
      regionSectors,
      scrub: decodeScrub(view, regions),
      hasChecksums: (flags & FLAG_CHECKSUMS) !== 0,
      oldMetadata: decodeOldMetadata(
        readU64(OLD_METADATA_OFFSET),
        readU64(OLD_METADATA_OFFSET + 8),
        readU64(96),
      ),
      legs: namedLegs,
    },
  };
}

function validateGeometry(
  dataSectors: number,
  regionSectors: number,
  regions: number,
  recordedSectors: number,
  bitmapSector: number,
  deviceSectors: number,
): string | null {
  if (recordedSectors !== deviceSectors)
    return `the superblock was written for a device of ${recordedSectors} sectors, but this device has ${deviceSectors}`;
  if (dataSectors === 0 || !isPowerOfTwo(regionSectors))
    return 'the data size is 0, or the region size is not a power of two';
  if (regions !== Math.ceil(dataSectors / regionSectors) || regions > MAX_BITMAP_REGIONS) {
    return `${regions} regions of ${regionSectors} sectors do not match the data size of ${dataSectors} sectors`;
  }
  if (bitmapSector !== locateBitmap(recordedSectors, regions) || bitmapSector < dataSectors) {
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

function formatCrc(crc: number): string {
  return `0x${crc.toString(16).padStart(8, '0')}`;
}

/** The newer of two copies: a later sequence. */
export function pickNewerCopy(a: DecodedSuperblock, b: DecodedSuperblock): DecodedSuperblock {
  if (a.kind === 'valid' && b.kind === 'valid') {
    return b.superblock.sequence > a.superblock.sequence ? b : a;
  }
  if (a.kind === 'valid') return a;
  if (b.kind === 'valid') return b;
  return a.kind === 'invalid' ? a : b;
}

/** What was found where a leg was looked for. */
export type LegMetadata =
  | {
      readonly kind: 'superblock';
      readonly superblock: Superblock;
      /** Which copy it is: the next one is written over the other. */
      readonly copy: SuperblockCopy;
      /** Both copies are the same: it came to all whom it calls in the set before it was written again. */
      readonly isConfirmed?: boolean;
    }
  /** There, and nothing of ours on it. */
  | { readonly kind: 'none' }
  /** There, with metadata that cannot be believed; `isUnreachable`: or not there, after all. */
  | { readonly kind: 'invalid'; readonly reason: string; readonly isUnreachable?: boolean };
