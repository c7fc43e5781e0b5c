/**
 * Converts a mirror's start plan into the options for constructing the mirror.
 *
 * The control (main) thread reads the metadata and decides the state of each leg (one copy of the
 * data). That decision is the "assembly", and the devices that were examined for it are its
 * "inputs". The plan carries the assembly to the thread that performs the mirror's I/O, where this
 * module combines the plan with the open devices.
 */
import type { BlockDevice } from '../../core/block/device.ts';
import type { NativeAssembly } from '../../core/mirror/assemble/select-superblock.ts';
import type { LegSuperblockStore } from '../../core/mirror/superblock/leg-store.ts';
import type { RollbackGuardStore } from '../../core/mirror/superblock/rollback-guard.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import {
  buildReadOnlyOptions,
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
  /** The state of each region, or null for a read-only mirror. */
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
  /** True if the mirror was just created with space for a snapshot store, which is unformatted. */
  readonly isStoreNew?: boolean;
  /** The paths of the legs that another program may have modified. */
  readonly suspectLegs?: readonly string[];
  /** True if both the stamp and the content show such a write on a leg that stays in sync. */
  readonly keepsChangedContent?: boolean;
  /** Set if a new mirror takes over the store of its source leg. Says what becomes of the checkpoints. */
  readonly inheritedStore?: 'distrust' | 'discard' | undefined;
}

/** Returns true if another program may have written to the content that the mirror keeps. */
export function keepsExternalWrites({ legs }: MirrorPlan): boolean {
  return legs.some(({ reason }) => reason?.code === 'possibly-modified-externally');
}

/** Returns the bytes of the safety options on the legs, or no bytes if the device is not a mirror. */
export function getOptionCodes(plan: MirrorPlan | null): readonly number[] {
  return plan?.assembly.authoritative.optionCodes ?? [];
}

export interface MirrorDevices {
  readonly missing: ReadonlyMap<string, string>;
  getDeviceOrAbsent(path: string): BlockDevice;
  /**
   * The open mirror state file, which records the leg states on this host, or null if there is
   * none.
   */
  readonly stateFile: BlockDevice | null;
}

/**
 * The options for constructing a mirror. The two stores are null for a read-only mirror.
 */
export type LoadedMirror = LoadedMirrorOptions & {
  readonly legSuperblocks: LegSuperblockStore | null;
  readonly rollbackGuard: RollbackGuardStore | null;
};

/**
 * Returns the options for a mirror, including its superblock store and dirty log (write-intent
 * bitmap). Performs no I/O.
 *
 * The state file, if any, receives a copy of each superblock, which is used to detect legs that were
 * rolled back to older content. A read-only mirror stores nothing.
 */
export function loadMirrorFromPlan(plan: MirrorPlan, open: MirrorDevices): LoadedMirror {
  const { assembly, paths, incarnation } = plan;
  const { stateFile } = open;
  const devices = paths.map((path) => open.getDeviceOrAbsent(path));
  const options = {
    assembly,
    devices,
    names: paths,
    run: incarnation,
    wallClockMs: () => Date.now(),
  };
  const bitmap = plan.bitmap && deserializeBitmap(plan.bitmap);
  if (bitmap === null) {
    const loaded = buildReadOnlyOptions(options);
    const legs = applyLegRecords(plan, loaded, open.missing);
    return { ...loaded, legs, legSuperblocks: null, rollbackGuard: null };
  }
  const parts = buildNativeOptions({ ...options, bitmap });
  const legSuperblocks = parts.superblockStore;
  const rollbackGuard = withRollbackGuard(legSuperblocks, stateFile, assembly.authoritative);
  const legs = applyLegRecords(plan, parts, open.missing);
  return { ...parts, legs, superblockStore: rollbackGuard, legSuperblocks, rollbackGuard };
}

/**
 * Returns the legs with the path, size and failure details that the daemon knows for
 * each. If a leg has a stored failure reason and is also missing now, the reason why it is missing
 * replaces the stored one.
 */
function applyLegRecords(
  plan: MirrorPlan,
  { legs }: LoadedMirrorOptions,
  missing: ReadonlyMap<string, string>,
): LoadedMirrorOptions['legs'] {
  return legs.map((leg, i) => {
    const known = plan.legs[i];
    if (known === undefined) return leg;
    const { path, reason, failedByHand, deviceSectors = 0 } = known;
    const detail = missing.get(path);
    const unavailable = detail === undefined ? null : ({ code: 'unavailable', detail } as const);
    const reasonField = reason === null ? {} : { reason: unavailable ?? reason };
    const sizeField = deviceSectors === 0 ? {} : { deviceSectors };
    return { ...leg, ...reasonField, ...sizeField, name: path, failedByHand };
  });
}

function deserializeBitmap({ states, outOfSync }: NonNullable<MirrorPlan['bitmap']>): LoadedBitmap {
  const bySlot = new Map(outOfSync);
  const getOutOfSync = (slot: number): RegionBitset =>
    RegionBitset.fromWords(states.length, bySlot.get(slot) ?? new Uint32Array(0));
  return { states, getOutOfSync };
}
