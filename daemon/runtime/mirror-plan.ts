/** The start of a mirror as it was decided, and the set made of it, in the thread where it lives. */
import type { BlockDevice } from '../../core/block/device.ts';
import type { MirrorArgs } from '../../core/dm/target-mirror.ts';
import type { NativeAssembly } from '../../core/mirror/assemble/select-superblock.ts';
import { diskLogParts } from '../../core/mirror/bitmap/dm-log-load.ts';
import type { LegSuperblocks } from '../../core/mirror/superblock/leg-store.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import {
  filedParts,
  guarded,
  nativeParts,
  type FoundMap,
  type SetParts,
} from '../../core/mirror/assemble/load.ts';
import { RegionBits } from '../../core/mirror/bitmap/bitset.ts';

export type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;

/** What a start decided and read. Plain data: it crosses threads. */
export interface SetPlan {
  readonly assembly: Assembled;
  /** The legs say all this themselves; false: the set file does. */
  readonly isOnLegs: boolean;
  /** What is known of regions; null: nothing, or a `disk` log says it. */
  readonly map: {
    readonly states: Uint8Array;
    /** By slot: the regions its section of the map names. */
    readonly lacks: readonly (readonly [slot: number, regions: Uint32Array])[];
  } | null;
  /** For each leg of the assembly what the daemon calls it, and what it remembers of it. */
  readonly legs: readonly LegRecord[];
  /** For each input of the assembly its path. */
  readonly paths: readonly string[];
  /** 16 hex digits, drawn for this start. */
  readonly run: string;
}

/** A leg of the table. */
export interface LegPlace {
  readonly path: string;
  readonly startSector: number;
  /** Null: not there, because of `absence`. */
  readonly device: BlockDevice | null;
  readonly absence: string | null;
}

/** Beside its legs, what a set is made of. */
export interface AroundSet {
  readonly args: MirrorArgs;
  /** Where this host remembers it; null: nowhere, but for what is at the end of the log. */
  readonly setFile: BlockDevice | null;
  /** The device of a `disk` log, and what was found there; null: it is begun anew. */
  readonly log: { readonly device: BlockDevice; readonly found: Uint8Array | null } | null;
}

/** What a set is made of; `native`: who knows what its legs carry. */
export type SetStart = SetParts & { readonly native: LegSuperblocks | null };

export function startOfPlan(
  plan: SetPlan,
  places: readonly LegPlace[],
  { args, setFile, log }: AroundSet,
): SetStart {
  const { assembly, isOnLegs, paths, run } = plan;
  const byPath = new Map(places.map((place) => [place.path, place]));
  const devices = paths.map((path) => deviceAt(path, byPath));
  const options = { assembly, devices, names: paths, run, wallClockMs: () => Date.now() };
  const named = (parts: SetParts): SetParts => ({ ...parts, legs: namedLegs(plan, parts, byPath) });
  const map = plan.map && foundMap(plan.map);
  if (!isOnLegs || map === null) {
    const parts = named(filedParts(options, setFile ?? log?.device ?? null, map));
    if (log === null) return { ...parts, native: null };
    const { sequence, dataSectors, regionSectors } = assembly.ruler;
    const { legs, membersEqual } = parts;
    const found = { ...log, regions: Math.ceil(dataSectors / regionSectors), sync: args.sync };
    const logged = diskLogParts({ ...found, isRecorded: sequence > 1, legs, membersEqual });
    return { ...parts, ...logged, native: null };
  }
  const parts = nativeParts({ ...options, map });
  const native = parts.recorder;
  const recorder = setFile === null ? native : guarded(native, setFile, assembly.ruler);
  return { ...named(parts), recorder, native };
}

/** As the daemon calls them, with what it knows of them beside. */
function namedLegs(
  plan: SetPlan,
  { legs }: SetParts,
  places: ReadonlyMap<string, LegPlace>,
): SetParts['legs'] {
  return legs.map((leg, i) => {
    const known = plan.legs[i];
    if (known === undefined) return leg;
    const { path, reason, failedByHand, deviceSectors = 0 } = known;
    const { startSector = 0, absence = null } = places.get(path) ?? {};
    const unavailable =
      absence === null ? null : ({ code: 'unavailable', detail: absence } as const);
    const why = reason === null ? {} : { reason: unavailable ?? reason };
    const laid = deviceSectors === 0 ? {} : { deviceSectors };
    return { ...leg, ...why, ...laid, name: path, startSector, failedByHand };
  });
}

function deviceAt(path: string, places: ReadonlyMap<string, LegPlace>): BlockDevice {
  return places.get(path)?.device as BlockDevice;
}

function foundMap({ states, lacks }: NonNullable<SetPlan['map']>): FoundMap {
  const bySlot = new Map(lacks);
  return { states, lackOf: (slot) => bitsOf(states.length, bySlot.get(slot)) };
}

function bitsOf(regions: number, numbers: Uint32Array | undefined): RegionBits {
  const bits = new RegionBits(regions);
  for (const region of numbers ?? []) bits.setRange(region, region);
  return bits;
}
