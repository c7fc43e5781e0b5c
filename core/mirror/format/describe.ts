import { sectorsToBytes } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import { formatIsoTime } from './bytes.ts';
import {
  locateAtDeviceEnd,
  locateBitmap,
  computeBitmapLayout,
  locateSuperblocks,
} from './layout.ts';
import { readBitmap, readSuperblocks, type SuperblockCopies } from './read.ts';
import type { MergedBitmap } from './bitmap-format.ts';
import {
  decodeRemovedSuperblock,
  pickNewerCopy,
  type LegEntry,
  type Superblock,
  type DecodedSuperblock,
} from './superblock.ts';

/** A copy of the superblock, for people. */
interface CopyDescription {
  readonly sector: number;
  readonly state: 'valid' | 'none' | 'invalid';
  /** Why it is not valid; null: it is, or there is nothing of ours. */
  readonly reason: string | null;
  readonly sequence: number | null;
  readonly generation: number | null;
}

/** What a leg's metadata says, as plain data: `dmio examine`. */
export interface LegDescription {
  readonly superblockA: CopyDescription;
  readonly superblockB: CopyDescription;
  /** Of the copy that counts; null: neither can be believed. */
  readonly superblock: SuperblockDescription | null;
  /** It was taken out of its set, and is as it was then. */
  readonly removed: boolean;
  readonly map: BitmapDescription | null;
}

interface SuperblockDescription {
  readonly set: { readonly uuid: string; readonly name: string };
  readonly leg: { readonly uuid: string; readonly slot: number };
  readonly generation: number;
  readonly clearedGeneration: number;
  readonly sequence: number;
  readonly run: string;
  readonly clean: boolean;
  readonly writtenAt: string;
  readonly dataBytes: number;
  readonly deviceBytes: number;
  readonly regionBytes: number;
  readonly regions: number;
  /** The set as this leg saw it last. */
  readonly legs: readonly LegEntry[];
}

interface BitmapDescription {
  readonly sector: number;
  readonly sectors: number;
  readonly neverWritten: number;
  readonly clean: number;
  readonly dirty: number;
  readonly badSectors: number;
  /** Regions each leg of the table lacks by its section. */
  readonly lacks: readonly { readonly slot: number; readonly regions: number }[];
}

/** All metadata that one leg has; null: there is none of ours that can be believed. */
export interface LegMetadataDump {
  readonly copies: SuperblockCopies;
  readonly superblock: Superblock | null;
  readonly isRemoved: boolean;
  readonly bitmap: MergedBitmap | null;
}

/** Also of a leg that was removed: then it says what it was. */
export function dumpLegMetadata(
  client: DmIoClient,
  device: BlockDevice,
  done: (leg: LegMetadataDump) => void,
): void {
  readSuperblocks(client, locateAtDeviceEnd(device), (copies) => {
    const hasNoSuperblock = copies.a.kind === 'none' && copies.b.kind === 'none';
    if (!hasNoSuperblock) readLegBitmap(client, device, { copies, isRemoved: false }, done);
    else {
      const onRemovedRead = (removed: SuperblockCopies): void =>
        readLegBitmap(client, device, { copies: removed, isRemoved: true }, done);
      readSuperblocks(client, locateAtDeviceEnd(device), onRemovedRead, decodeRemovedSuperblock);
    }
  });
}

function readLegBitmap(
  client: DmIoClient,
  device: BlockDevice,
  partial: Pick<LegMetadataDump, 'copies' | 'isRemoved'>,
  done: (leg: LegMetadataDump) => void,
): void {
  const { copies } = partial;
  const newer = pickNewerCopy(copies.a, copies.b);
  if (newer.kind !== 'valid') {
    done({ ...partial, superblock: null, bitmap: null });
    return;
  }
  const { superblock } = newer;
  const regions = countRegions(superblock);
  const slots = superblock.legs.map(({ slot }) => slot);
  readBitmap(
    client,
    [locateAtDeviceEnd(device)],
    { mirrorUuid: superblock.mirrorUuid, regions },
    slots,
    (bitmap) => {
      done({ ...partial, superblock, bitmap });
    },
  );
}

export function countRegions({ dataSectors, regionSectors }: Superblock): number {
  return Math.ceil(dataSectors / regionSectors);
}

export function describeLeg(
  device: BlockDevice,
  { copies, superblock, isRemoved, bitmap }: LegMetadataDump,
): LegDescription {
  const { a, b } = locateSuperblocks(device.sectors);
  return {
    superblockA: describeCopy(copies.a, a),
    superblockB: describeCopy(copies.b, b),
    superblock: superblock === null ? null : describeSuperblock(superblock),
    removed: isRemoved && superblock !== null,
    map: superblock === null || bitmap === null ? null : describeBitmap(superblock, bitmap),
  };
}

function describeCopy(copy: DecodedSuperblock, sector: number): CopyDescription {
  const isValid = copy.kind === 'valid';
  return {
    sector,
    state: copy.kind,
    reason: copy.kind === 'invalid' ? copy.reason : null,
    sequence: isValid ? copy.superblock.sequence : null,
    generation: isValid ? copy.superblock.generation : null,
  };
}

function describeSuperblock(superblock: Superblock): SuperblockDescription {
  return {
    set: { uuid: superblock.mirrorUuid, name: superblock.mirrorName },
    leg: { uuid: superblock.legUuid, slot: superblock.slot },
    generation: superblock.generation,
    clearedGeneration: superblock.clearedGeneration,
    sequence: superblock.sequence,
    run: superblock.run,
    clean: superblock.clean,
    writtenAt: formatIsoTime(superblock.writtenAtMs),
    dataBytes: sectorsToBytes(superblock.dataSectors),
    deviceBytes: sectorsToBytes(superblock.deviceSectors),
    regionBytes: sectorsToBytes(superblock.regionSectors),
    regions: countRegions(superblock),
    legs: superblock.legs,
  };
}

function describeBitmap(superblock: Superblock, bitmap: MergedBitmap): BitmapDescription {
  const counts = bitmap.countStates();
  return {
    sector: locateBitmap(superblock.deviceSectors, bitmap.layout.regions),
    sectors: computeBitmapLayout(bitmap.layout.regions).totalSectors,
    neverWritten: counts.neverWritten,
    clean: counts.clean,
    dirty: counts.dirty,
    badSectors: counts.badSectors,
    lacks: [...counts.outOfSyncBySlot].map(([slot, regions]) => ({ slot, regions })),
  };
}
