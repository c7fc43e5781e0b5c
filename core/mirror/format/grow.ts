/*
 * Grows a stopped or frozen (suspended) RAID 1 mirror whose metadata is stored on the legs, which
 * are the copies of the data. ../growing.md explains why a crash at any step is safe.
 *
 * An assembly is the result of reading the superblocks of all legs: the authoritative (freshest)
 * superblock, and for each leg a plan, which gives the state in which the leg will start and the
 * location of its metadata. A region is the fixed-size range of data that one bitmap entry covers.
 *
 * Each leg ends with a trailer: the write-intent bitmap, followed by two copies of the superblock.
 * The optional data checksums come just before the trailer. When the underlying device has grown,
 * all of this metadata must move to the new end. `growMirror` makes each step durable on all legs
 * before it starts the next:
 *
 * 1. Erase the new superblock locations.
 * 2. Write the new bitmap, in which all added regions are dirty.
 * 3. Write a superblock with the new size, which also records where the old metadata is.
 * 4. Move the checksums, and write another superblock that declares them valid.
 *
 * The old metadata may then lie inside the data area. The next assembly zeroes it
 * (`wipeOldMetadata`) before any client can read it. All sizes are in 512-byte sectors.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import { runParallel, runTaskNow, type Task } from '../../block/task.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import type { NativeAssembly, NativeLegPlan } from '../assemble/select-superblock.ts';
import {
  eraseSuperblocks,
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

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;
type Geometry = Pick<Superblock, 'dataSectors' | 'regionSectors'>;

/** The sizes of a leg whose device may have grown. */
export interface GrownLeg {
  /** The device size when the metadata was placed at the end of the device. */
  readonly recordedSectors: number;
  /** The current device size. */
  readonly sectors: number;
}

/**
 * Returns the largest data size that the leg supports, with its metadata either at the new end of
 * the device or at the present location. The result is never below the current `dataSectors`.
 */
export function computeGrownCapacity(
  leg: GrownLeg,
  { dataSectors, regionSectors }: Geometry,
): number {
  const maxSectors = MAX_BITMAP_REGIONS * regionSectors;
  const capacities = [leg.sectors, leg.recordedSectors].map((sectors) =>
    Math.min(maxSectors, computeDataSectors(sectors, regionSectors)),
  );
  // Skip a capacity of 0, which a missing or truncated leg can have. Also skip a capacity that
  // leaves no space for the checksums and the trailer at the location that `chooseMetadataEnd`
  // would pick.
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
 * Chooses where the leg's metadata goes when the mirror grows from `dataSectors` to `newGeometry`.
 * Returns the device size from which to compute that location: either `sectors` or
 * `recordedSectors`. Returns 0 if the leg is too small.
 *
 * The current device size is preferred. The metadata stays at the recorded size if the new trailer
 * would overlap the old one, because the old trailer must stay valid until the new one is complete.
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
  /** The assembly of the frozen mirror, which must satisfy `canGrow`. */
  readonly assembly: Assembled;
  /** The current state of each region (`REGION_STATE`), from the write-intent bitmap. */
  readonly states: Uint8Array;
  /** The devices of the legs. Each leg's `plan.input` is an index into this list. */
  readonly devices: readonly BlockDevice[];
  /** The new data size, which must exceed the current size. */
  readonly dataSectors: number;
  /** The start of a snapshot store, which takes effect together with the new size. */
  readonly originSectors?: number | undefined;
  readonly nowMs: number;
}

/**
 * Returns true if every leg is present and in sync, and no region needs a resync.
 */
export function canGrow({ legs, isClean }: Assembled): boolean {
  return isClean && legs.every(({ state }) => state === 'in-sync');
}

/**
 * A leg during growth. `deviceSectors` locates the new metadata, and `plan.deviceSectors` the old.
 */
interface GrowingLeg extends MetadataLocation {
  readonly plan: NativeLegPlan;
  readonly isMoved: boolean;
}

/**
 * Writes the metadata for the new size to all legs. The new size takes effect at the next assembly.
 *
 * `done` receives 0, or an errno and the device that failed. After a failure, the new size may be
 * recorded on some legs or on none. The caller must therefore assemble the mirror again before any
 * further I/O, whatever the result.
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
  // First erase the new superblock locations of the legs whose metadata moves, because the space
  // beyond the old end may hold a superblock from an earlier use of the disk.
  runTaskNow(
    eraseSuperblocks(client, moved),
    withFirstErrno(
      continueOnSuccess(moved, () => {
        runTaskNow(
          writeBitmaps(client, legs, buildGrownBitmap(options)),
          withFirstErrno(continueOnSuccess(legs, writeSuperblocksStep)),
        );
      }),
    ),
  );
}

function withFirstErrno(
  done: (errno: number, legIndex: number) => void,
): (errnos: readonly number[]) => void {
  return (errnos) => {
    const legIndex = errnos.findIndex((errno) => errno !== ERRNO.OK);
    done(errnos[legIndex] ?? ERRNO.OK, legIndex);
  };
}

/** Holds two rules in an object, so that tests can replace them with injected bugs. */
export const GROW_RULES = {
  /**
   * Returns a region's state in the new bitmap. Regions below `firstNewRegion` keep their state.
   * All others are dirty, because the added space may differ between the legs. The dirty bits also
   * make a leg that misses the growth resync the added space.
   */
  getRegionState(region: number, states: Uint8Array, firstNewRegion: number): number {
    return region < firstNewRegion ? (states[region] ?? REGION_STATE.DIRTY) : REGION_STATE.DIRTY;
  },
  /**
   * Returns the range of the leg's old metadata, or null if the metadata does not move. The range
   * must be zeroed, because it can become part of the data area. The sizes passed in are those
   * before the growth.
   */
  getOldMetadataRange(
    { plan, isMoved }: GrowingLeg,
    { dataSectors, regionSectors }: Geometry,
    hasChecksums: boolean,
  ): SectorRange | null {
    if (!isMoved) return null;
    const { deviceSectors } = plan;
    const trailer = locateTrailer(deviceSectors, Math.ceil(dataSectors / regionSectors));
    const checksumSectors = hasChecksums
      ? (locateChecksums(deviceSectors, { dataSectors, regionSectors })?.sectors ?? 0)
      : 0;
    return {
      firstSector: trailer.firstSector - checksumSectors,
      sectors: trailer.sectors + checksumSectors,
    };
  },
};

/**
 * Returns the location of the leg's checksums before the growth, or null if the leg had no valid
 * checksums.
 */
function getOldChecksumArea({ plan }: GrowingLeg, oldGeometry: Geometry): SectorRange | null {
  return plan.onDisk?.superblock.hasChecksums === true
    ? locateChecksums(plan.deviceSectors, oldGeometry)
    : null;
}

/**
 * Moves each leg's checksums to their place before the new bitmap, and then writes superblocks that
 * declare the moved checksums valid. Until then the superblocks declare no checksums, so a crash or
 * a failed move loses only the checksums.
 *
 * A leg is skipped if it had no valid checksums or has no space for them. A failed move is not
 * reported: `done` receives only errors of the superblock write. If no move succeeded, no
 * superblock is written.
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

/**
 * Returns the new bitmap for `writeBitmaps`. The added regions are dirty, including a formerly
 * partial last region. The out-of-sync bitmaps, which record the regions that each leg has missed,
 * are empty because all legs are in-sync.
 */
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
 * Writes a superblock to every leg. The superblock has the new size and the next generation number,
 * marks the mirror as not clean, and records the location of the leg's old metadata.
 *
 * A growth calls this up to twice. `relocated` lists the legs whose checksums have been moved. The
 * first call passes an empty list and overwrites the older of the two superblock copies. (Where the
 * metadata has moved, both copies are still empty.) The second call writes the other copy with the
 * next sequence number, and declares the checksums of the `relocated` legs valid.
 */
function writeGrownSuperblocks(
  client: DmIoClient,
  { assembly, dataSectors, originSectors, nowMs }: GrowOptions,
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
    originSectors: originSectors ?? authoritative.originSectors,
    legs: assembly.legs.map(({ entry, onDisk }) => {
      const { run, sequence } = onDisk?.superblock ?? entry.last;
      return { ...entry, last: { run, sequence } };
    }),
  };
  // If any leg has valid checksums, wipe the old checksum area of all legs, because a leg can hold
  // checksums that its superblock does not declare valid.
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
  runTaskNow(writeSuperblocks(client, writes), withFirstErrno(done));
}

/**
 * Zeroes the old metadata on every leg whose superblock still records some (`oldMetadata`), because
 * that range is part of the data area now or may be after a later growth. Assembly does this before
 * any other write.
 *
 * No client can have written to the range, because a running mirror clears `oldMetadata` in every
 * superblock that it writes. Zeroing the range is therefore safe, even on legs that are not in
 * sync.
 *
 * Returns the assembly, in which an in-sync leg that failed the write is demoted to
 * resyncing. An error on any other leg is ignored. If the write fails on all in-sync legs, none is
 * demoted.
 */
export function* wipeOldMetadata(
  client: DmIoClient,
  assembly: Assembled,
  devices: readonly BlockDevice[],
): Task<Assembled> {
  const pending = assembly.legs.flatMap((plan) => {
    const range = plan.onDisk?.superblock.oldMetadata ?? null;
    if (range === null) return [];
    const device = devices[plan.input ?? -1];
    assert(device !== undefined, 'the leg with leftover metadata is missing');
    return [{ plan, wipe: wipeRange(client, device, range) }];
  });
  const errnos = yield* runParallel(pending.map(({ wipe }) => wipe));
  const failed = pending.filter(
    ({ plan }, i) => errnos[i] !== ERRNO.OK && plan.state === 'in-sync',
  );
  return demoteLegs(
    assembly,
    failed.map(({ plan }) => plan),
  );
}

/**
 * Returns the assembly with the `demoted` legs resyncing, or unchanged if no in-sync leg would
 * remain.
 */
function demoteLegs(assembly: Assembled, demoted: readonly NativeLegPlan[]): Assembled {
  const staysInSync = (plan: NativeLegPlan): boolean =>
    plan.state === 'in-sync' && !demoted.includes(plan);
  if (demoted.length === 0 || !assembly.legs.some(staysInSync)) return assembly;
  const legs = assembly.legs.map((plan): NativeLegPlan =>
    demoted.includes(plan) ? { ...plan, state: 'resyncing' } : plan,
  );
  return { ...assembly, legs };
}

/** Checksums are moved in chunks of 1 MiB, which covers 1 GiB of data. */
const CHUNK_SECTORS = 2048;

interface ChecksumMove {
  readonly device: BlockDevice;
  readonly from: SectorRange;
  /** The destination, which is at least as large as `from` and may overlap it. */
  readonly to: SectorRange;
}

/**
 * Copies a leg's checksums to their new location. `done` receives 0 or an errno. After an error,
 * the checksums are unusable.
 */
function moveChecksums(
  client: DmIoClient,
  { device, from, to }: ChecksumMove,
  done: (errno: number) => void,
): void {
  // As in memmove, copy backward when moving up, so that no chunk is overwritten before it is read.
  const isMovingUp = to.firstSector > from.firstSector;
  const chunkCount = Math.ceil(from.sectors / CHUNK_SECTORS);
  const moveChunk = (index: number): void => {
    if (index === chunkCount) {
      done(ERRNO.OK);
      return;
    }
    const offset = (isMovingUp ? chunkCount - 1 - index : index) * CHUNK_SECTORS;
    const sectors = Math.min(CHUNK_SECTORS, from.sectors - offset);
    runTaskNow(
      readSectors(client, device, from.firstSector + offset, sectors),
      ({ errno: readErrno, bytes }) => {
        if (readErrno !== ERRNO.OK) {
          done(readErrno);
          return;
        }
        runTaskNow(writeRange(client, device, to.firstSector + offset, bytes), (errno) => {
          if (errno === ERRNO.OK) moveChunk(index + 1);
          else done(errno);
        });
      },
    );
  };
  moveChunk(0);
}
