/** The start of a mirror as it was decided, and the set made of it, in the thread where it lives. */
import type { BlockDevice } from '../../core/block/device.ts';
import type { MirrorArgs } from '../../core/dm/target-mirror.ts';
import type { NativeAssembly } from '../../core/mirror/assemble/select-superblock.ts';
import { loadDiskLog } from '../../core/mirror/bitmap/dm-log-load.ts';
import type { LegSuperblockStore } from '../../core/mirror/superblock/leg-store.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import {
  buildStateFileOptions,
  withRollbackGuard,
  buildNativeOptions,
  type LoadedBitmap,
  type LoadedMirrorOptions,
} from '../../core/mirror/assemble/load.ts';
import { RegionBitset } from '../../core/mirror/bitmap/bitset.ts';

export type MirrorAssembly = Extract<NativeAssembly, { kind: 'assembled' }>;

/** What a start decided and read. Plain data: it crosses threads. */
export interface MirrorPlan {
  readonly assembly: MirrorAssembly;
  /** The legs say all this themselves; false: the set file does. */
  readonly hasMetadataOnLegs: boolean;
  /** What is known of regions; null: nothing, or a `disk` log says it. */
  readonly bitmap: {
    readonly states: Uint8Array;
    /** By slot: the regions its section of the map names. */
    readonly outOfSync: readonly (readonly [slot: number, regions: Uint32Array])[];
  } | null;
  /** For each leg of the assembly what the daemon calls it, and what it remembers of it. */
  readonly legs: readonly LegRecord[];
  /** For each input of the assembly its path. */
  readonly paths: readonly string[];
  /** 16 hex digits, drawn for this start. */
  readonly incarnation: string;
}

/** A leg of the table. */
export interface LegBinding {
  readonly path: string;
  readonly startSector: number;
  /** Null: not there, because of `absence`. */
  readonly device: BlockDevice | null;
  readonly missingReason: string | null;
}

/** Beside its legs, what a set is made of. */
export interface MirrorResources {
  readonly args: MirrorArgs;
  /** Where this host remembers it; null: nowhere, but for what is at the end of the log. */
  readonly stateFile: BlockDevice | null;
  /** The device of a `disk` log, and what was found there; null: it is begun anew. */
  readonly log: { readonly device: BlockDevice; readonly existingLog: Uint8Array | null } | null;
}

/** What a set is made of; `native`: who knows what its legs carry. */
export type LoadedMirror = LoadedMirrorOptions & {
  readonly legSuperblocks: LegSuperblockStore | null;
};

export function loadMirrorFromPlan(
  plan: MirrorPlan,
  bindings: readonly LegBinding[],
  { args, stateFile, log }: MirrorResources,
): LoadedMirror {
  const { assembly, hasMetadataOnLegs, paths, incarnation } = plan;
  const byPath = new Map(bindings.map((binding) => [binding.path, binding]));
  const devices = paths.map((path) => getBoundDevice(path, byPath));
  const options = {
    assembly,
    devices,
    names: paths,
    run: incarnation,
    wallClockMs: () => Date.now(),
  };
  const withLegNames = (parts: LoadedMirrorOptions): LoadedMirrorOptions => ({
    ...parts,
    legs: applyLegRecords(plan, parts, byPath),
  });
  const bitmap = plan.bitmap && deserializeBitmap(plan.bitmap);
  if (!hasMetadataOnLegs || bitmap === null) {
    const parts = withLegNames(
      buildStateFileOptions(options, stateFile ?? log?.device ?? null, bitmap),
    );
    if (log === null) return { ...parts, legSuperblocks: null };
    const { sequence, dataSectors, regionSectors } = assembly.authoritative;
    const { legs, isClean } = parts;
    const found = { ...log, regions: Math.ceil(dataSectors / regionSectors), sync: args.sync };
    const logged = loadDiskLog({ ...found, hasSavedState: sequence > 1, legs, isClean });
    return { ...parts, ...logged, legSuperblocks: null };
  }
  const parts = buildNativeOptions({ ...options, bitmap });
  const legSuperblocks = parts.superblockStore;
  const superblockStore =
    stateFile === null
      ? legSuperblocks
      : withRollbackGuard(legSuperblocks, stateFile, assembly.authoritative);
  return { ...withLegNames(parts), superblockStore, legSuperblocks };
}

/** As the daemon calls them, with what it knows of them beside. */
function applyLegRecords(
  plan: MirrorPlan,
  { legs }: LoadedMirrorOptions,
  bindings: ReadonlyMap<string, LegBinding>,
): LoadedMirrorOptions['legs'] {
  return legs.map((leg, i) => {
    const known = plan.legs[i];
    if (known === undefined) return leg;
    const { path, reason, failedByHand, deviceSectors = 0 } = known;
    const { startSector = 0, missingReason = null } = bindings.get(path) ?? {};
    const unavailable =
      missingReason === null ? null : ({ code: 'unavailable', detail: missingReason } as const);
    const reasonField = reason === null ? {} : { reason: unavailable ?? reason };
    const sizeField = deviceSectors === 0 ? {} : { deviceSectors };
    return { ...leg, ...reasonField, ...sizeField, name: path, startSector, failedByHand };
  });
}

function getBoundDevice(path: string, bindings: ReadonlyMap<string, LegBinding>): BlockDevice {
  return bindings.get(path)?.device as BlockDevice;
}

function deserializeBitmap({ states, outOfSync }: NonNullable<MirrorPlan['bitmap']>): LoadedBitmap {
  const bySlot = new Map(outOfSync);
  return { states, getOutOfSync: (slot) => toRegionBitset(states.length, bySlot.get(slot)) };
}

function toRegionBitset(regions: number, numbers: Uint32Array | undefined): RegionBitset {
  const bits = new RegionBitset(regions);
  for (const region of numbers ?? []) bits.setRange(region, region);
  return bits;
}
