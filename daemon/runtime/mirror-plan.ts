/**
 * Converts a mirror's start plan into the options for constructing the mirror.
 *
 * The control (main) thread reads the metadata and decides the state of each leg (one copy of the
 * data). That decision is the "assembly", and the devices that were examined for it are its
 * "inputs". The plan carries the assembly to the thread that performs the mirror's I/O, where this
 * module combines the plan with the open devices. The metadata is either on the legs or in a mirror
 * state file on this host.
 */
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

/**
 * Everything that was read and decided for starting a mirror, as plain data that can be sent to a
 * worker thread.
 */
export interface MirrorPlan {
  readonly assembly: MirrorAssembly;
  /** True if the superblocks are on the legs, and false if only the mirror state file has them. */
  readonly hasMetadataOnLegs: boolean;
  /**
   * The state of each region, or null if no bitmap was stored or a dm-mirror `disk` log provides
   * it.
   */
  readonly bitmap: {
    readonly states: Uint8Array;
    /** For each leg, by its slot number, the out-of-sync bitmap (`RegionBitset.toWords`). */
    readonly outOfSync: readonly (readonly [slot: number, words: Uint32Array])[];
  } | null;
  /** The path and other stored details of each leg, in the order of the assembly's legs. */
  readonly legs: readonly LegRecord[];
  /** The path of each device that was examined, in the order of the assembly's inputs. */
  readonly paths: readonly string[];
  /**
   * The random ID that distinguishes this start of the mirror from all others, as 16 hexadecimal
   * digits.
   */
  readonly incarnation: string;
}

/** A leg of the table together with its open device. */
export interface LegBinding {
  readonly path: string;
  readonly startSector: number;
  /**
   * The leg's open block device, or null if the leg is missing, in which case `missingReason` says
   * why.
   */
  readonly device: BlockDevice | null;
  readonly missingReason: string | null;
}

/** The resources of a mirror other than its legs. */
export interface MirrorResources {
  readonly args: MirrorArgs;
  /**
   * The mirror state file. If null, a mirror without metadata on its legs stores the leg states at
   * the end of the log device, if it has one.
   */
  readonly stateFile: BlockDevice | null;
  /**
   * The device of a `disk` log and its content, or null if there is no such log. `existingLog`
   * holds the bytes that were read from the log, or null if the log was just initialized.
   */
  readonly log: { readonly device: BlockDevice; readonly existingLog: Uint8Array | null } | null;
}

/**
 * The options for constructing a mirror. `legSuperblocks` is null unless the superblocks are on the
 * legs.
 */
export type LoadedMirror = LoadedMirrorOptions & {
  readonly legSuperblocks: LegSuperblockStore | null;
};

/**
 * Returns the options for a mirror, including its superblock store and dirty log (write-intent
 * bitmap). Performs no I/O.
 *
 * If the superblocks are on the legs, the state file, if any, receives an extra copy, which is used
 * to detect legs that were rolled back to older content. Otherwise the superblocks go to the state
 * file, or to the end of the `disk` log device if there is no state file. With neither, they are
 * not stored.
 */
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

/**
 * Returns the legs with the path, start sector, size and failure details that the daemon knows for
 * each. If a leg has a stored failure reason and is also missing now, the reason why it is missing
 * replaces the stored one.
 */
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

/** Returns the device of an assembly input. The cast assumes that every input is an open leg. */
function getBoundDevice(path: string, bindings: ReadonlyMap<string, LegBinding>): BlockDevice {
  return bindings.get(path)?.device as BlockDevice;
}

/** Converts the plan's out-of-sync bitmaps into a lookup of one bitset per leg slot. */
function deserializeBitmap({ states, outOfSync }: NonNullable<MirrorPlan['bitmap']>): LoadedBitmap {
  const bySlot = new Map(outOfSync);
  const getOutOfSync = (slot: number): RegionBitset =>
    RegionBitset.fromWords(states.length, bySlot.get(slot) ?? new Uint32Array(0));
  return { states, getOutOfSync };
}
