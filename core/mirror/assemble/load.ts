/*
 * Turns an assembly plan into the options from which a running mirror is constructed.
 *
 * Starting a writable mirror takes three steps:
 *
 * 1. `planAssemblyWithBitmaps` selects the authoritative superblock and plans each leg's state.
 * 2. `loadMirrorBitmap` reads the write-intent bitmap from the in-sync legs.
 * 3. `buildWritableOptions` creates the superblock store, the bitmap store and the options of each
 *    leg.
 *
 * A read-only mirror stores nothing, and uses `buildReadOnlyOptions` instead.
 */

import { assert, getItem } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';
import type { Task } from '../../block/task.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import { planAssembly, type AssemblyPlan, type LegPlan } from './select-superblock.ts';
import { computeRank } from './leg-order.ts';
import type { LegInput } from './no-divergent-writes.ts';
import { countRegions } from '../format/describe.ts';
import { readBitmap } from '../format/read.ts';
import { MirrorStateFile } from '../superblock/state-file.ts';
import { RollbackGuardStore } from '../superblock/rollback-guard.ts';
import { LegSuperblockStore, type InitialLegInfo } from '../superblock/leg-store.ts';
import type { MirrorIdentity } from '../superblock/update.ts';
import { NullSuperblockStore } from '../superblock/store.ts';
import { LegBitmapStore } from '../bitmap/leg-store.ts';
import type { DirtyLogOptions } from '../bitmap/store.ts';
import { isActiveState } from '../legs/leg.ts';
import type { MirrorLegOptions } from '../legs/leg.ts';
import type { MirrorOptions } from '../options.ts';
import { RegionBitset } from '../bitset.ts';
import { REGION_STATE, type MergedBitmap } from '../format/bitmap-format.ts';
import {
  listsSelfInSync,
  MAX_HISTORY,
  type CommonSuperblock,
  type UpdateId,
  type Superblock,
} from '../format/superblock.ts';
import { showsNoMissedWrites, listNotInSyncSlots } from './no-divergent-writes.ts';
import { viewFrom } from '../../block/offset-device.ts';
import { locateAtRecordedEnd } from '../format/layout.ts';

type Assembled = Extract<AssemblyPlan, { kind: 'assembled' }>;

export interface MirrorLoadOptions {
  readonly assembly: Assembled;
  /**
   * The open devices that were named as legs, and their names, in the order in which they were
   * passed to the planning step.
   */
  readonly devices: readonly BlockDevice[];
  readonly names: readonly string[];
  /** The ID of the new incarnation: 16 random hex digits. */
  readonly run: string;
  readonly wallClockMs: () => number;
}

/**
 * The region states and out-of-sync bitmaps, merged from the in-sync legs
 * (`loadMirrorBitmap`).
 */
export type LoadedBitmap = Pick<
  MergedBitmap,
  'states' | 'unzeroed' | 'getOutOfSync' | 'sequence' | 'sequenceBySlot'
>;

export interface WritableLoadOptions extends MirrorLoadOptions {
  readonly bitmap: LoadedBitmap;
}

export type LoadedMirrorOptions = Pick<
  MirrorOptions,
  | 'superblockStore'
  | 'sectors'
  | 'originSectors'
  | 'regionSectors'
  | 'legs'
  | 'generation'
  | 'isClean'
  | 'hasLostWrites'
  | 'dirtyLog'
  | 'clearedGeneration'
  | 'scrubCheckpoint'
  | 'checksumCoveredSectors'
  | 'badBlocks'
>;
export type WritableMirrorOptions = LoadedMirrorOptions & {
  readonly superblockStore: LegSuperblockStore;
};

/**
 * Plans an assembly like `planAssembly`, but tries to resolve a split brain. In that case only, the
 * function reads each leg's own bitmap and plans again, because the bitmaps may prove that one side
 * of the split wrote nothing (no-divergent-writes.ts).
 *
 * `devices` is indexed like `inputs`.
 */
export function* planAssemblyWithBitmaps(
  client: DmIoClient,
  inputs: readonly LegInput[],
  devices: readonly BlockDevice[],
): Task<AssemblyPlan> {
  const assembly = planAssembly(inputs);
  if (assembly.kind === 'assembled' || assembly.isSplitBrain !== true) return assembly;
  const inputsWithEvidence = [...inputs];
  for (const [i, input] of inputs.entries()) {
    const device = devices[i];
    if (input.metadata.kind !== 'superblock' || device === undefined) continue;
    const { superblock } = input.metadata;
    const location = locateAtRecordedEnd(device, superblock.deviceSectors);
    const geometry = { ...superblock, regions: countRegions(superblock) };
    const slots = listNotInSyncSlots(superblock);
    const bitmap = yield* readBitmap(client, [location], geometry, slots);
    const hasNoMissedWrites = showsNoMissedWrites(superblock, bitmap);
    inputsWithEvidence[i] = { ...input, hasNoMissedWrites };
  }
  return planAssembly(inputsWithEvidence);
}

/**
 * Returns the slots whose out-of-sync bitmaps must be read: those of all legs that are not in-sync.
 */
export function listOutOfSyncSlots(assembly: Assembled): number[] {
  return assembly.legs.filter(({ state }) => state !== 'in-sync').map(({ entry }) => entry.slot);
}

/** Reads and merges the bitmaps of all in-sync legs. */
export function loadMirrorBitmap(
  client: DmIoClient,
  assembly: Assembled,
  devices: readonly BlockDevice[],
): Task<MergedBitmap> {
  const { authoritative, legs } = assembly;
  const inSyncLegs = legs.flatMap(({ state, input, deviceSectors, entry }) => {
    if (state !== 'in-sync') return [];
    assert(input !== null, 'an in-sync leg is missing');
    return [{ ...locateAtRecordedEnd(getItem(devices, input), deviceSectors), slot: entry.slot }];
  });
  const geometry = { ...authoritative, regions: countRegions(authoritative) };
  return readBitmap(client, inSyncLegs, geometry, listOutOfSyncSlots(assembly));
}

/**
 * Returns the options for a writable mirror. Performs no I/O.
 */
export function buildWritableOptions(options: WritableLoadOptions): WritableMirrorOptions {
  const { assembly, bitmap } = options;
  const { authoritative } = assembly;
  const superblockStore = new LegSuperblockStore(
    buildIdentity(options),
    assembly.legs.map(toInitialLegInfo),
  );
  const store = new LegBitmapStore(countRegions(authoritative), authoritative.mirrorUuid, {
    sequence: bitmap.sequence ?? 0,
    beforeWrite: (proceed) => superblockStore.checkRemoteTakeover(proceed),
  });
  const legs = assembly.legs.map((plan) => {
    const { canResyncFromBitmap, deviceSectors } = plan;
    return {
      ...buildLegOptions(plan, options),
      ...computeOutOfSync(plan, bitmap, authoritative),
      canResyncFromBitmap,
      deviceSectors,
      rank: computeRank(plan, assembly.legs, bitmap.sequenceBySlot),
      wasActive: isActiveState(plan.entry.state),
      hasChecksums: hasValidChecksums(plan),
      oldMetadata: plan.onDisk?.superblock.oldMetadata ?? null,
    };
  });
  return {
    ...buildBaseOptions(options, legs),
    superblockStore,
    generation: Math.max(authoritative.generation, ...assembly.legs.map(getResyncingGeneration)),
    checksumCoveredSectors: authoritative.checksumCoveredSectors ?? 0,
    dirtyLog: { store, ...describeRegions(bitmap, authoritative) },
  };
}

/**
 * Wraps a superblock store so that updates are also copied to the mirror state file `file`, which
 * lets this host detect rolled-back legs at the next assembly. `last` is the authoritative
 * superblock of this assembly.
 */
export function withRollbackGuard(
  superblockStore: LegSuperblockStore,
  file: BlockDevice | null,
  last: CommonSuperblock,
): RollbackGuardStore {
  return new RollbackGuardStore(superblockStore, file && new MirrorStateFile(file), last);
}

/**
 * Returns the options for a read-only mirror, which stores neither leg states nor bitmaps, but can verify
 * reads with the checksums on its legs. `bitmap` is null if the legs are plain images without metadata.
 */
export function buildReadOnlyOptions(
  options: MirrorLoadOptions,
  bitmap: LoadedBitmap | null,
): LoadedMirrorOptions {
  const { authoritative } = options.assembly;
  const legs = options.assembly.legs.map((plan) => ({
    ...buildLegOptions(plan, options),
    deviceSectors: plan.deviceSectors,
    rank: computeRank(plan, options.assembly.legs, bitmap?.sequenceBySlot ?? new Map()),
    hasChecksums: hasValidChecksums(plan),
  }));
  return {
    ...buildBaseOptions(options, legs),
    superblockStore: new NullSuperblockStore(),
    checksumCoveredSectors: authoritative.checksumCoveredSectors ?? 0,
    ...(bitmap !== null && {
      dirtyLog: { store: null, ...describeRegions(bitmap, authoritative) },
    }),
  };
}

function describeRegions(
  { states, unzeroed }: LoadedBitmap,
  { zeroed, isZeroing }: Superblock,
): Omit<DirtyLogOptions, 'store'> {
  return { states, zeroed, unzeroed: isZeroing ? unzeroed : undefined };
}

function buildIdentity({ assembly, run, wallClockMs }: MirrorLoadOptions): MirrorIdentity {
  const { authoritative, highestSequence: sequence } = assembly;
  const { mirrorUuid, mirrorName, zeroed, generation } = authoritative;
  const parent: UpdateId = { run: authoritative.run, sequence: authoritative.sequence };
  const history = [parent, ...authoritative.history].slice(0, MAX_HISTORY);
  return { mirrorUuid, mirrorName, zeroed, run, history, generation, sequence, wallClockMs };
}

function buildBaseOptions(
  { assembly: { authoritative, isClean } }: MirrorLoadOptions,
  legs: readonly MirrorLegOptions[],
): Omit<LoadedMirrorOptions, 'superblockStore'> {
  const {
    dataSectors: sectors,
    regionSectors,
    generation,
    clearedGeneration,
    lost: hasLostWrites,
  } = authoritative;
  const size = { sectors, regionSectors, originSectors: authoritative.originSectors };
  const findings = { scrubCheckpoint: authoritative.scrub, badBlocks: authoritative.badBlocks };
  return { ...size, ...findings, legs, generation, clearedGeneration, isClean, hasLostWrites };
}

/**
 * Returns the generation in a resyncing leg's own superblock, or 0 for any other leg.
 *
 * The mirror starts from at least this generation. If the leg ran on the other side of a split
 * brain, it then becomes in-sync on this side at a higher generation than it ever had on the other.
 * A later assembly relies on that to recognize that the leg has changed sides
 * (`isContinuouslyInSync`).
 */
function getResyncingGeneration({ onDisk, state }: LegPlan): number {
  if (state !== 'resyncing') return 0;
  assert(onDisk !== null, 'a resyncing leg has no superblock');
  return onDisk.superblock.generation;
}

/**
 * Returns true if the mirror can use the data checksums stored on this leg. A leg whose own
 * superblock does not list it as in-sync keeps its checksums only for `dmio verify`.
 */
function hasValidChecksums({ state, onDisk, hasOutdatedChecksums }: LegPlan): boolean {
  return (
    hasOutdatedChecksums !== true &&
    state === 'in-sync' &&
    onDisk?.superblock.hasChecksums === true &&
    listsSelfInSync(onDisk.superblock)
  );
}

/**
 * Returns what the superblock store needs to know about a leg. Each leg has two superblock copies,
 * A and B. For a missing leg, copy B counts as the newest, so that the first write goes to copy A.
 */
function toInitialLegInfo({ entry, lastUpdate, onDisk }: LegPlan): InitialLegInfo {
  return { entry, lastUpdate, copy: onDisk?.copy ?? 'b', onDisk };
}

/**
 * Returns true if a leg of an initially zeroed mirror is known to read zeros in never-written
 * regions. That holds if the leg was in-sync at an update in the mirror's own history. A leg that
 * was still resyncing, that ran separately, or that has missed some zeroing may hold anything in those regions.
 */
function isZeroWhereUnwritten({ onDisk, hasKnownHistory }: LegPlan, dataSectors: number): boolean {
  if (!hasKnownHistory || onDisk === null) return false;
  const { superblock } = onDisk;
  return (
    listsSelfInSync(superblock) && !superblock.isZeroing && superblock.dataSectors === dataSectors
  );
}

function buildLegOptions(
  { entry, input, state, onDisk }: LegPlan,
  { devices, names }: MirrorLoadOptions,
): MirrorLegOptions {
  const { uuid, slot, errors, writeMostly, failedByHand, hasVote, replaces } = entry;
  const found = input === null ? undefined : devices[input];
  const device = found === undefined ? null : viewFrom(found, onDisk?.superblock.dataOffsetSectors);
  assert(input === null || device !== null, 'a leg with metadata has no device');
  const name = input === null ? entry.name : (names[input] ?? entry.name);
  const flags = { writeMostly, failedByHand, hasVote, replaces, needsScrub: entry.needsScrub };
  return {
    name,
    device,
    state,
    errors,
    slot,
    uuid,
    hasForeignData: entry.hasForeignData,
    ...flags,
  };
}

/**
 * Returns the regions that must be copied to a leg that is not in-sync:
 *
 * - For a bitmap resync, the regions in the leg's out-of-sync bitmap and all dirty regions.
 * - Otherwise, if the leg is known to read zeros in never-written regions, all other regions.
 * - Otherwise the whole leg, which is expressed by omitting `outOfSync`.
 *
 * The field is also omitted for an in-sync leg, which needs no copy.
 */
function computeOutOfSync(
  plan: LegPlan,
  bitmap: LoadedBitmap,
  { zeroed, dataSectors }: Superblock,
): Pick<MirrorLegOptions, 'outOfSync'> {
  const { entry, state, canResyncFromBitmap } = plan;
  if (
    state === 'in-sync' ||
    (!canResyncFromBitmap && !(zeroed && isZeroWhereUnwritten(plan, dataSectors)))
  )
    return {};
  const outOfSync = new RegionBitset(bitmap.states.length);
  if (canResyncFromBitmap) outOfSync.addAll(bitmap.getOutOfSync(entry.slot));
  const minState = canResyncFromBitmap ? REGION_STATE.DIRTY : REGION_STATE.CLEAN;
  bitmap.states.forEach((regionState, region) => {
    if (regionState >= minState) outOfSync.setRange(region, region);
  });
  return { outOfSync };
}
