import { assert } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import { planAssembly, type NativeAssembly, type NativeLegPlan } from './select-superblock.ts';
import type { NativeLegInput } from './no-divergent-writes.ts';
import { countRegions } from '../format/describe.ts';
import { wipeOldMetadata } from '../format/grow.ts';
import { readBitmap } from '../format/read.ts';
import { FileSuperblockStore } from '../superblock/file-store.ts';
import { MirrorStateFile, toStateFileSuperblock } from '../superblock/state-file.ts';
import { RollbackGuardStore } from '../superblock/rollback-guard.ts';
import { LegSuperblockStore, type InitialLegInfo } from '../superblock/leg-store.ts';
import type { MirrorIdentity } from '../superblock/update.ts';
import { NullSuperblockStore } from '../superblock/store.ts';
import { NativeBitmapStore } from '../bitmap/native-store.ts';
import { isActiveState } from '../legs/leg.ts';
import type { MirrorLegOptions, MirrorOptions } from '../options.ts';
import { RegionBitset } from '../bitmap/bitset.ts';
import { REGION_STATE, type MergedBitmap } from '../format/bitmap-format.ts';
import {
  listsSelfInSync,
  MAX_HISTORY,
  type CommonSuperblock,
  type UpdateId,
  type Superblock,
} from '../format/superblock.ts';
import { BITMAP_EVIDENCE, listNotInSyncSlots } from './no-divergent-writes.ts';

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;

/** What the world gives when a set starts. */
export interface MirrorLoadOptions {
  readonly assembly: Assembled;
  /** For each input of the assembly its device and its name. */
  readonly devices: readonly BlockDevice[];
  readonly names: readonly string[];
  /** 16 hex digits, drawn at random for this start. */
  readonly run: string;
  readonly wallClockMs: () => number;
}

/**
 * What was found of it: on the members, joined (`readSet`), or in the set file.
 */
export type LoadedBitmap = Pick<MergedBitmap, 'states' | 'getOutOfSync'>;

export interface NativeLoadOptions extends MirrorLoadOptions {
  readonly bitmap: LoadedBitmap;
}

/** The parts of `MirrorOptions` that its superblock decides. */
export type LoadedMirrorOptions = Pick<
  MirrorOptions,
  | 'superblockStore'
  | 'sectors'
  | 'regionSectors'
  | 'legs'
  | 'generation'
  | 'isClean'
  | 'hasLostWrites'
  | 'dirtyLog'
  | 'clearedGeneration'
  | 'scrubCheckpoint'
>;
export type NativeMirrorOptions = LoadedMirrorOptions & {
  readonly superblockStore: LegSuperblockStore;
};

/** Of a set whose legs carry nothing: its set file speaks for each that is there. */
export function planAssemblyFromStateFile(
  common: CommonSuperblock,
  presentLegs: readonly { readonly uuid: string; readonly name: string }[],
): NativeAssembly {
  const fileSuperblock = toStateFileSuperblock(common);
  return planAssembly(
    presentLegs.map(({ uuid, name }) => {
      const superblock = { ...fileSuperblock, legUuid: uuid };
      return { name, metadata: { kind: 'superblock', copy: 'a', isConfirmed: true, superblock } };
    }),
  );
}

/**
 * As `planAssembly`. Only where that finds parts that were started apart each leg's own map is read: it may show that
 * nothing was written there. `devices`: of the inputs, in their order.
 */
export function planAssemblyWithBitmaps(
  client: DmIoClient,
  inputs: readonly NativeLegInput[],
  devices: readonly BlockDevice[],
  done: (assembly: NativeAssembly) => void,
): void {
  const assembly = planAssembly(inputs);
  if (assembly.kind === 'assembled' || assembly.isSplitBrain !== true) {
    done(assembly);
    return;
  }
  const inputsWithEvidence = [...inputs];
  const readEvidence = (i: number): void => {
    const input = inputs[i];
    if (input === undefined) {
      done(planAssembly(inputsWithEvidence));
      return;
    }
    const device = devices[i];
    if (input.metadata.kind !== 'superblock' || device === undefined) {
      readEvidence(i + 1);
      return;
    }
    const { superblock } = input.metadata;
    const { mirrorUuid, deviceSectors } = superblock;
    const geometry = { mirrorUuid, regions: countRegions(superblock) };
    readBitmap(
      client,
      [{ device, deviceSectors }],
      geometry,
      listNotInSyncSlots(superblock),
      (bitmap) => {
        inputsWithEvidence[i] = {
          ...input,
          hasNoMissedWrites: BITMAP_EVIDENCE.showsNoMissedWrites(superblock, bitmap),
        };
        readEvidence(i + 1);
      },
    );
  };
  readEvidence(0);
}

/** Slots whose lack bits the assembly needs: those of all legs that are no members. */
export function listOutOfSyncSlots(assembly: Assembled): number[] {
  return assembly.legs.filter(({ state }) => state !== 'in-sync').map(({ entry }) => entry.slot);
}

/**
 * What the members' maps say together. First it is made good what a crash has left of a set that grew: the
 * assembly comes back as it is then.
 */
export function loadMirrorBitmap(
  client: DmIoClient,
  planned: Assembled,
  devices: readonly BlockDevice[],
  done: (assembly: Assembled, bitmap: MergedBitmap) => void,
): void {
  wipeOldMetadata(client, planned, devices, (assembly) => {
    const { authoritative, legs } = assembly;
    const inSyncLegs = legs.flatMap(({ state, input, deviceSectors }) => {
      const device = state === 'in-sync' ? devices[input ?? -1] : undefined;
      return device === undefined ? [] : [{ device, deviceSectors }];
    });
    const geometry = { mirrorUuid: authoritative.mirrorUuid, regions: countRegions(authoritative) };
    readBitmap(client, inSyncLegs, geometry, listOutOfSyncSlots(assembly), (bitmap) =>
      done(assembly, bitmap),
    );
  });
}

/** From what was decided and read to what a MirrorDevice is made of. */
export function buildNativeOptions(options: NativeLoadOptions): NativeMirrorOptions {
  const { assembly, bitmap } = options;
  const { authoritative } = assembly;
  const superblockStore = new LegSuperblockStore(
    buildIdentity(options),
    assembly.legs.map(toInitialLegInfo),
  );
  const store = new NativeBitmapStore(countRegions(authoritative), authoritative.mirrorUuid, {
    beforeWrite: (proceed) => superblockStore.checkRemoteTakeover(proceed),
  });
  const legs = assembly.legs.map((plan) => {
    const { canResyncFromBitmap, deviceSectors } = plan;
    return {
      ...buildLegOptions(plan, options),
      ...computeOutOfSync(plan, bitmap, authoritative),
      canResyncFromBitmap,
      deviceSectors,
      wasActive: isActiveState(plan.entry.state),
      hasChecksums: hasValidChecksums(plan),
    };
  });
  return {
    ...buildBaseOptions(options, legs),
    superblockStore,
    generation: Math.max(authoritative.generation, ...assembly.legs.map(getResyncingGeneration)),
    dirtyLog: { store, states: bitmap.states, zeroed: authoritative.zeroed },
  };
}

/** The same, and this host remembers in a set file what the legs said last. */
export function withRollbackGuard(
  superblockStore: LegSuperblockStore,
  file: BlockDevice,
  last: CommonSuperblock,
): RollbackGuardStore {
  return new RollbackGuardStore(
    superblockStore,
    new MirrorStateFile(file, 'no-rollback-check'),
    last,
  );
}

/**
 * Of a set whose legs carry nothing. `file` null: nobody remembers it. `map`: what the file says of regions, if it
 * does.
 */
export function buildStateFileOptions(
  options: MirrorLoadOptions,
  file: BlockDevice | null,
  bitmap: LoadedBitmap | null = null,
): LoadedMirrorOptions {
  const { authoritative, legs: plans } = options.assembly;
  const legs = plans.map((plan) => ({
    ...buildLegOptions(plan, options),
    ...(bitmap !== null && computeOutOfSync(plan, bitmap, authoritative)),
  }));
  const baseOptions = buildBaseOptions(options, legs);
  if (file === null) return { ...baseOptions, superblockStore: new NullSuperblockStore() };
  const stateFile = new MirrorStateFile(file, 'writes-fail');
  const superblockStore = new FileSuperblockStore(buildIdentity(options), stateFile);
  if (bitmap === null) return { ...baseOptions, superblockStore };
  const store = new NativeBitmapStore(countRegions(authoritative), authoritative.mirrorUuid, {
    file: stateFile,
  });
  return { ...baseOptions, superblockStore, dirtyLog: { store, states: bitmap.states } };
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
  const size = { sectors, regionSectors };
  const { scrub: scrubCheckpoint } = authoritative;
  return { ...size, legs, generation, clearedGeneration, scrubCheckpoint, isClean, hasLostWrites };
}

/** A leg that comes from a life apart is in sync here later than it was there: `isContinuouslyInSync` tells it by that. */
function getResyncingGeneration({ onDisk, state }: NativeLegPlan): number {
  return state === 'resyncing' ? (onDisk?.superblock.generation ?? 0) : 0;
}

/** Those of a leg that was told that it is out are for `dmio verify` only. */
function hasValidChecksums({ state, onDisk }: NativeLegPlan): boolean {
  return (
    state === 'in-sync' &&
    onDisk?.superblock.hasChecksums === true &&
    listsSelfInSync(onDisk.superblock)
  );
}

function toInitialLegInfo({ entry, lastUpdate, onDisk }: NativeLegPlan): InitialLegInfo {
  return { entry, lastUpdate, copy: onDisk?.copy ?? 'b', onDisk };
}

/**
 * Of a set that was made of zeros. True: the leg has been in sync, in a past that the set goes back to. Then it reads
 * zeros where nobody has ever written; one that was still being filled, or went on by itself, may hold anything.
 */
function isZeroWhereUnwritten({ onDisk, hasKnownHistory }: NativeLegPlan): boolean {
  return hasKnownHistory && onDisk !== null && listsSelfInSync(onDisk.superblock);
}

function buildLegOptions(
  { entry, input, state }: NativeLegPlan,
  { devices, names }: MirrorLoadOptions,
): MirrorLegOptions {
  const { uuid, slot, errors, writeMostly, failedByHand, hasVote, replaces } = entry;
  const device = input === null ? null : (devices[input] ?? null);
  assert(input === null || device !== null, 'a leg with metadata has no device');
  const name = input === null ? entry.name : (names[input] ?? entry.name);
  const flags = { writeMostly, failedByHand, hasVote, replaces };
  return { name, startSector: 0, device, state, errors, slot, uuid, ...flags };
}

/** What a leg lacks that is no member; left out: all. */
function computeOutOfSync(
  plan: NativeLegPlan,
  bitmap: LoadedBitmap,
  { zeroed }: Superblock,
): Pick<MirrorLegOptions, 'outOfSync'> {
  const { entry, state, canResyncFromBitmap } = plan;
  if (state === 'in-sync' || (!canResyncFromBitmap && !(zeroed && isZeroWhereUnwritten(plan))))
    return {};
  const outOfSync = new RegionBitset(bitmap.states.length);
  if (canResyncFromBitmap) outOfSync.addAll(bitmap.getOutOfSync(entry.slot));
  const minState = canResyncFromBitmap ? REGION_STATE.DIRTY : REGION_STATE.CLEAN;
  bitmap.states.forEach((regionState, region) => {
    if (regionState >= minState) outOfSync.setRange(region, region);
  });
  return { outOfSync };
}
