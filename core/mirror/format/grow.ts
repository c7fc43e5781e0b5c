import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import type { NativeAssembly, NativeLegPlan } from '../assemble/select-superblock.ts';
import {
  eraseSuperblocks,
  withFirstErrno,
  wipeRange,
  writeBitmaps,
  writeSuperblocks,
  type SuperblockWrite,
  writeRange,
} from './write.ts';
import {
  canHoldMirror,
  computeBitmapLayout,
  MAX_BITMAP_REGIONS,
  computeDataSectors,
  STATES_PER_SECTOR,
  locateChecksums,
  locateTrailer,
  type MetadataLocation,
  type SectorRange,
} from './layout.ts';
import { getPayloadOffset, REGION_STATE } from './bitmap-format.ts';
import type { Superblock } from './superblock.ts';
import { readSectors } from './read.ts';

// A set becomes longer while nobody uses it: growing.md says what is durable before what.

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;
type Geometry = Pick<Superblock, 'dataSectors' | 'regionSectors'>;

/** A leg that may have grown: how long it was when its metadata was laid, and how long it is. */
export interface GrownLeg {
  readonly recordedSectors: number;
  readonly sectors: number;
}

/** Data that a leg has room for, its metadata at the new end or where it is. */
export function computeGrownCapacity(
  leg: GrownLeg,
  { dataSectors, regionSectors }: Geometry,
): number {
  const maxSectors = MAX_BITMAP_REGIONS * regionSectors;
  const capacities = [leg.sectors, leg.recordedSectors].map((sectors) =>
    Math.min(maxSectors, computeDataSectors(sectors, regionSectors)),
  );
  // A leg that is not there, or was cut, has none. Nor is the room for sums one for data.
  const capacity = capacities.find((candidateSectors) => {
    if (candidateSectors === 0) return false;
    const end = chooseMetadataEnd(leg, dataSectors, {
      dataSectors: candidateSectors,
      regionSectors,
    });
    return candidateSectors <= computeDataSectors(end, regionSectors);
  });
  return Math.max(dataSectors, capacity ?? 0);
}

/**
 * The length at whose end the leg has its metadata when the set has grown: all there is, unless the
 * new would lie over the old, which counts until the new is whole. 0: there is no room.
 */
export function chooseMetadataEnd(
  { recordedSectors, sectors }: GrownLeg,
  dataSectors: number,
  newGeometry: Geometry,
): number {
  const oldTrailer = locateTrailer(
    recordedSectors,
    Math.ceil(dataSectors / newGeometry.regionSectors),
  );
  const trailer = locateTrailer(
    sectors,
    Math.ceil(newGeometry.dataSectors / newGeometry.regionSectors),
  );
  const isNonOverlapping =
    sectors === recordedSectors ||
    trailer.firstSector >= oldTrailer.firstSector + oldTrailer.sectors;
  if (isNonOverlapping && canHoldMirror(sectors, newGeometry)) return sectors;
  return canHoldMirror(recordedSectors, newGeometry) ? recordedSectors : 0;
}

export interface GrowOptions {
  /** Of all legs, each in sync, and of a set that is recorded clean and frozen. */
  readonly assembly: Assembled;
  /** As its map says. */
  readonly states: Uint8Array;
  /** By input of the assembly. */
  readonly devices: readonly BlockDevice[];
  readonly dataSectors: number;
  readonly nowMs: number;
}

/** True: every leg is there, in sync, and no region is in doubt. */
export function canGrow({ legs, isClean }: Assembled): boolean {
  return isClean && legs.every(({ state }) => state === 'in-sync');
}

/** A leg of a set that grows: where its metadata is, and where it is to be. */
interface GrowingLeg extends MetadataLocation {
  readonly plan: NativeLegPlan;
  readonly isMoved: boolean;
}

/**
 * Writes what makes the set longer; its next start finds it so. `done` gets 0, or the errno and the
 * device that gave it: then the set is as it was, or longer on some legs. Only a start can tell, and
 * nobody may go on with the set before.
 */
export function growMirror(
  client: DmIoClient,
  options: GrowOptions,
  done: (errno: number, device: BlockDevice | null) => void,
): void {
  const { assembly, dataSectors, devices } = options;
  const { authoritative } = assembly;
  assert(canGrow(assembly), 'cannot grow a mirror with an out-of-sync leg');
  assert(dataSectors > authoritative.dataSectors, 'the new size must exceed the current size');
  const newGeometry = { dataSectors, regionSectors: authoritative.regionSectors };
  const legs = assembly.legs.map((plan): GrowingLeg => {
    const device = devices[plan.input ?? -1];
    assert(device !== undefined, 'cannot grow a missing leg');
    const leg = { recordedSectors: plan.deviceSectors, sectors: device.sectors };
    const deviceSectors = chooseMetadataEnd(leg, authoritative.dataSectors, newGeometry);
    assert(deviceSectors > 0, 'a leg is too small for the new size');
    return { plan, device, deviceSectors, isMoved: deviceSectors !== leg.recordedSectors };
  });
  const moved = legs.filter(({ isMoved }) => isMoved);
  const continueOnSuccess =
    (stepLegs: readonly GrowingLeg[], nextStep: () => void) =>
    (errno: number, legIndex: number) => {
      if (errno === ERRNO.OK) nextStep();
      else done(errno, stepLegs[legIndex]?.device ?? null);
    };
  const onGrown = (): void => done(ERRNO.OK, null);
  const writeSuperblocksStep = (): void => {
    const moveChecksumsStep = (): void =>
      relocateChecksums(client, options, legs, continueOnSuccess(legs, onGrown));
    writeGrownSuperblocks(client, options, legs, [], continueOnSuccess(legs, moveChecksumsStep));
  };
  // Somebody else may have had the room behind the old end.
  eraseSuperblocks(
    client,
    moved,
    continueOnSuccess(moved, () => {
      writeBitmaps(
        client,
        legs,
        buildGrownBitmap(options),
        continueOnSuccess(legs, writeSuperblocksStep),
      );
    }),
  );
}

export const GROW_RULES = {
  /** As it was, and what is new is dirty: legs may differ there, and one that misses this lacks it. */
  getRegionState(region: number, states: Uint8Array, firstNewRegion: number): number {
    return region < firstNewRegion ? (states[region] ?? REGION_STATE.DIRTY) : REGION_STATE.DIRTY;
  },
  /** Where the metadata of a leg was there will be data; null: it stays where it is. */
  getOldMetadataRange(
    { plan, isMoved }: GrowingLeg,
    { dataSectors, regionSectors }: Geometry,
    hasSums: boolean,
  ): SectorRange | null {
    if (!isMoved) return null;
    const { deviceSectors } = plan;
    const trailer = locateTrailer(deviceSectors, Math.ceil(dataSectors / regionSectors));
    const checksumSectors = hasSums
      ? (locateChecksums(deviceSectors, { dataSectors, regionSectors })?.sectors ?? 0)
      : 0;
    return {
      firstSector: trailer.firstSector - checksumSectors,
      sectors: trailer.sectors + checksumSectors,
    };
  },
};

/** Null: the leg had none that count. */
function getOldChecksumArea({ plan }: GrowingLeg, oldGeometry: Geometry): SectorRange | null {
  return plan.onDisk?.superblock.hasChecksums === true
    ? locateChecksums(plan.deviceSectors, oldGeometry)
    : null;
}

/**
 * Checksums lie before the map, so they have another place now. No superblock says yet that they count: a crash here
 * costs them, and nothing else.
 */
function relocateChecksums(
  client: DmIoClient,
  options: GrowOptions,
  legs: readonly GrowingLeg[],
  done: (errno: number, legIndex: number) => void,
): void {
  const { authoritative } = options.assembly;
  const newGeometry = {
    dataSectors: options.dataSectors,
    regionSectors: authoritative.regionSectors,
  };
  const relocated: GrowingLeg[] = [];
  const moveNext = (index: number): void => {
    const leg = legs[index];
    if (leg === undefined) {
      if (relocated.length === 0) done(ERRNO.OK, -1);
      else writeGrownSuperblocks(client, options, legs, relocated, done);
      return;
    }
    const from = getOldChecksumArea(leg, authoritative);
    const to = locateChecksums(leg.deviceSectors, newGeometry);
    if (from === null || to === null) {
      moveNext(index + 1);
      return;
    }
    moveChecksums(client, { device: leg.device, from, to }, (errno) => {
      if (errno === ERRNO.OK) relocated.push(leg);
      moveNext(index + 1);
    });
  };
  moveNext(0);
}

function buildGrownBitmap({
  assembly,
  states,
  dataSectors,
}: GrowOptions): Parameters<typeof writeBitmaps>[2] {
  const { mirrorUuid, regionSectors, dataSectors: oldDataSectors } = assembly.authoritative;
  const layout = computeBitmapLayout(Math.ceil(dataSectors / regionSectors));
  const firstNewRegion = Math.floor(oldDataSectors / regionSectors);
  const fill = (sector: Uint8Array, index: number): void => {
    sector.fill(0);
    if (index >= layout.stateSectors) return;
    const first = index * STATES_PER_SECTOR;
    const end = Math.min(layout.regions, first + STATES_PER_SECTOR);
    for (let region = first; region < end; region += 1) {
      sector[getPayloadOffset(0) + region - first] = GROW_RULES.getRegionState(
        region,
        states,
        firstNewRegion,
      );
    }
  };
  return { layout, mirrorUuid, fill };
}

/**
 * To the copy that is not the newest; where the metadata has moved there is neither. Once more for legs that have
 * their checksums with them: `brought`.
 */
function writeGrownSuperblocks(
  client: DmIoClient,
  { assembly, dataSectors, nowMs }: GrowOptions,
  legs: readonly GrowingLeg[],
  relocated: readonly GrowingLeg[],
  done: (errno: number, legIndex: number) => void,
): void {
  const { authoritative, highestSequence } = assembly;
  const isSecondUpdate = relocated.length > 0;
  const common = {
    ...authoritative,
    sequence: highestSequence + (isSecondUpdate ? 2 : 1),
    generation: authoritative.generation + 1,
    clean: false,
    writtenAtMs: nowMs,
    dataSectors,
    legs: assembly.legs.map(({ entry, onDisk }) => {
      const { run, sequence } = onDisk?.superblock ?? entry.last;
      return { ...entry, last: { run, sequence } };
    }),
  };
  // A leg may have some that do not count.
  const anyHasChecksums = assembly.legs.some(
    ({ onDisk }) => onDisk?.superblock.hasChecksums === true,
  );
  const writes = legs.map((leg): SuperblockWrite => {
    const { plan, device, deviceSectors } = leg;
    const { uuid: legUuid, slot } = plan.entry;
    const oldMetadata = GROW_RULES.getOldMetadataRange(leg, authoritative, anyHasChecksums);
    const hasChecksums = relocated.includes(leg);
    const superblock = { ...common, legUuid, slot, deviceSectors, oldMetadata, hasChecksums };
    return { device, copy: (plan.onDisk?.copy === 'a') === isSecondUpdate ? 'a' : 'b', superblock };
  });
  writeSuperblocks(client, writes, withFirstErrno(done));
}

/**
 * The first thing of a start: where a leg had its metadata before the set grew there is data now, or may be one
 * day, and it begins as zeros. No client has written there, for the first superblock of a life says no more of
 * it: so legs that are no members are wiped, too. A member where that fails is filled like one that has missed
 * the growth.
 */
export function wipeOldMetadata(
  client: DmIoClient,
  assembly: Assembled,
  devices: readonly BlockDevice[],
  done: (assembly: Assembled) => void,
): void {
  const pending = assembly.legs.filter(
    ({ onDisk }) => (onDisk?.superblock.oldMetadata ?? null) !== null,
  );
  const failed: NativeLegPlan[] = [];
  let remaining = pending.length;
  if (remaining === 0) done(assembly);
  for (const plan of pending) {
    const device = devices[plan.input ?? -1];
    const range = plan.onDisk?.superblock.oldMetadata ?? null;
    assert(
      device !== undefined && range !== null,
      'no leftover metadata to erase, or the leg is missing',
    );
    wipeRange(client, device, range, (errno) => {
      if (errno !== ERRNO.OK && plan.state === 'in-sync') failed.push(plan);
      remaining -= 1;
      if (remaining === 0) done(demoteLegs(assembly, failed));
    });
  }
}

/** These have to be filled, if another member can do that. */
function demoteLegs(assembly: Assembled, demoted: readonly NativeLegPlan[]): Assembled {
  const staysInSync = ({ state }: NativeLegPlan, plan: NativeLegPlan): boolean =>
    state === 'in-sync' && !demoted.includes(plan);
  if (demoted.length === 0 || !assembly.legs.some((plan) => staysInSync(plan, plan)))
    return assembly;
  const legs = assembly.legs.map((plan): NativeLegPlan =>
    demoted.includes(plan) ? { ...plan, state: 'resyncing' } : plan,
  );
  return { ...assembly, legs };
}

/** 1 MiB: the sums of 1 GiB. */
const CHUNK_SECTORS = 2048;

export interface ChecksumMove {
  readonly device: BlockDevice;
  readonly from: SectorRange;
  /** No shorter than `from`, which it may overlap. */
  readonly to: SectorRange;
}

/** Copies the checksums of a leg to their next place. `done` gets 0 or an errno: then they are good for nothing. */
export function moveChecksums(
  client: DmIoClient,
  { device, from, to }: ChecksumMove,
  done: (errno: number) => void,
): void {
  // Nothing is written over that is still to be read.
  const isMovingUp = to.firstSector > from.firstSector;
  const chunkCount = Math.ceil(from.sectors / CHUNK_SECTORS);
  const moveChunk = (index: number): void => {
    if (index === chunkCount) {
      done(ERRNO.OK);
      return;
    }
    const offset = (isMovingUp ? chunkCount - 1 - index : index) * CHUNK_SECTORS;
    const sectors = Math.min(CHUNK_SECTORS, from.sectors - offset);
    readSectors(client, device, from.firstSector + offset, sectors, (readErrno, bytes) => {
      if (readErrno !== ERRNO.OK) {
        done(readErrno);
        return;
      }
      writeRange(client, device, to.firstSector + offset, bytes, (errno) => {
        if (errno === ERRNO.OK) moveChunk(index + 1);
        else done(errno);
      });
    });
  };
  moveChunk(0);
}
