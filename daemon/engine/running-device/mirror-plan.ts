/**
 * Converts a mirror's start plan into the options for constructing the mirror.
 *
 * The control (main) thread reads the metadata and decides the state of each leg (one copy of the
 * data). That decision is the "assembly", and the devices that were examined for it are its
 * "inputs". The plan carries the assembly to the thread that performs the mirror's I/O, where this
 * module combines the plan with the open devices.
 */
import { assert } from '../../../core/base/assert.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { AssemblyPlan, LegPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import type { RollbackGuardStore } from '../../../core/mirror/superblock/rollback-guard.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import {
  buildReadOnlyOptions,
  withRollbackGuard,
  buildWritableOptions,
  type LoadedBitmap,
  type LoadedMirrorOptions,
} from '../../../core/mirror/assemble/load.ts';
import { RegionBitset } from '../../../core/mirror/bitset.ts';

export type MirrorAssembly = Extract<AssemblyPlan, { kind: 'assembled' }>;

/** What the superblocks say about a leg, together with the path and the details that the daemon knows. */
export type PlannedLeg = LegPlan &
  LegRecord & {
    /** True if the inspection has met a read error in the first 2 MiB. */
    readonly hasUnreadableHead?: boolean | undefined;
  };

/** The start that the metadata proposes. The legs' content has not been inspected, so it must not run. */
export interface ProposedPlan {
  readonly assembly: Omit<MirrorAssembly, 'legs'>;
  /** The state of each region, or null for a read-only mirror of plain images. */
  readonly bitmap: {
    readonly states: Uint8Array;
    readonly unzeroed?: Uint8Array | undefined;
    readonly sequence: number | null;
    readonly sequenceBySlot: ReadonlyMap<number, number>;
    /** For each leg, by its slot number, the out-of-sync bitmap (`RegionBitset.toWords`). */
    readonly outOfSync: readonly (readonly [slot: number, words: Uint32Array])[];
  } | null;
  readonly legs: readonly PlannedLeg[];
  /** The path of each device that was examined, in the order of the assembly's inputs. */
  readonly paths: readonly string[];
  /**
   * The random ID that distinguishes this start of the mirror from all others, as 16 hexadecimal
   * digits.
   */
  readonly incarnation: string;
}

/** A plan from which a mirror may start, as plain data that can be sent to a worker thread. */
export interface MirrorPlan extends ProposedPlan {
  /** Only `approvePlan` creates this object. */
  readonly approval: {
    readonly isReadOnly: boolean;
    /** The paths of the legs that another program may have modified. */
    readonly suspectLegs: readonly string[];
    /** The path of the leg whose content the operator has chosen, with `dmio assemble --adopt`. */
    readonly adoptedLeg: string | undefined;
    /** True if another program may have written to that leg, or if the leg has space that was not zeroed yet. */
    readonly keepsChangedContent: boolean;
  };
  /** True if the mirror was just created with space for a snapshot store, which is unformatted. */
  readonly isStoreNew?: boolean;
  /** Set if a new mirror takes over the store of its source leg. Says what becomes of the checkpoints. */
  readonly inheritedStore?: 'distrust' | 'discard' | undefined;
}

/** Returns true if another program may have written to the content that the mirror keeps. */
export function keepsExternalWrites({ legs, approval }: MirrorPlan): boolean {
  if (approval.adoptedLeg !== undefined) return true;
  return legs.some(({ reason }) => reason?.code === 'possibly-modified-externally');
}

/** Returns true if the start has left the leg out, or has found that it has lost writes. */
export function isLeftOut(reason: LegRecord['reason']): boolean {
  const code = reason?.code;
  return code === 'modified-externally' || code === 'label-overwritten' || code === 'rolled-back';
}

/** Returns the bytes of the safety options on the legs, or no bytes if the device is not a mirror. */
export function getOptionCodes(plan: ProposedPlan | null): readonly number[] {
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
  const { paths, incarnation } = plan;
  const assembly = { ...plan.assembly, legs: plan.legs };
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
  if (plan.approval.isReadOnly) {
    const loaded = buildReadOnlyOptions(options, bitmap);
    const legs = applyLegRecords(plan, loaded, open.missing);
    return { ...loaded, legs, legSuperblocks: null, rollbackGuard: null };
  }
  assert(bitmap !== null, 'a writable mirror has no bitmap');
  const parts = buildWritableOptions({ ...options, bitmap });
  const legSuperblocks = parts.superblockStore;
  const rollbackGuard = withRollbackGuard(legSuperblocks, stateFile, assembly.authoritative);
  const legs = applyLegRecords(plan, parts, open.missing);
  return { ...parts, legs, superblockStore: rollbackGuard, legSuperblocks, rollbackGuard };
}

/**
 * Returns the legs with the path, flags and failure details that the daemon knows for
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
    assert(known !== undefined, 'the mirror has a leg that the plan lacks');
    const { path, reason, writeMostly, failedByHand } = known;
    const detail = isLeftOut(reason) ? undefined : missing.get(path);
    const unavailable = detail === undefined ? null : ({ code: 'unavailable', detail } as const);
    const reasonField = reason === null ? {} : { reason: unavailable ?? reason };
    return { ...leg, ...reasonField, name: path, writeMostly, failedByHand };
  });
}

function deserializeBitmap({
  states,
  unzeroed,
  outOfSync,
  sequence,
  sequenceBySlot,
}: NonNullable<MirrorPlan['bitmap']>): LoadedBitmap {
  const bySlot = new Map(outOfSync);
  const getOutOfSync = (slot: number): RegionBitset =>
    RegionBitset.fromWords(states.length, bySlot.get(slot) ?? new Uint32Array(0));
  return { states, unzeroed, getOutOfSync, sequence, sequenceBySlot };
}
