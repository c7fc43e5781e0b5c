import { assert } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import { assembleNative, type NativeAssembly, type NativeLegPlan } from './select-superblock.ts';
import type { NativeLegInput } from './no-divergent-writes.ts';
import { regionsOf } from '../format/describe.ts';
import { wipeLeftOvers } from '../format/grow.ts';
import { readMap } from '../format/read.ts';
import { FileRecorder } from '../superblock/file-store.ts';
import { FileSuperblock, superblockOfSet } from '../superblock/state-file.ts';
import { GuardedLegs } from '../superblock/rollback-guard.ts';
import { LegSuperblocks, type LegPast } from '../superblock/leg-store.ts';
import type { SetIdentity } from '../superblock/update.ts';
import { NoRecorder } from '../superblock/store.ts';
import { AreaMap } from '../bitmap/native-store.ts';
import { isIn } from '../legs/leg.ts';
import type { MirrorLegOptions, MirrorOptions } from '../options.ts';
import { RegionBits } from '../bitmap/bitset.ts';
import { REGION_STATE, type RegionMap } from '../format/bitmap-format.ts';
import {
  isMemberBySelf,
  MAX_HISTORY,
  type CommonSuperblock,
  type RunMark,
  type Superblock,
} from '../format/superblock.ts';
import { EVIDENCE, slotsOut } from './no-divergent-writes.ts';

type Assembled = Extract<NativeAssembly, { kind: 'assembled' }>;

/** What the world gives when a set starts. */
export interface SetStartOptions {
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
export type FoundMap = Pick<RegionMap, 'states' | 'lackOf'>;

export interface NativeStartOptions extends SetStartOptions {
  readonly map: FoundMap;
}

/** The parts of `MirrorOptions` that its superblock decides. */
export type SetParts = Pick<
  MirrorOptions,
  | 'recorder'
  | 'sectors'
  | 'regionSectors'
  | 'legs'
  | 'generation'
  | 'membersEqual'
  | 'lost'
  | 'dirtyLog'
  | 'clearedGeneration'
  | 'scrubPlace'
>;
export type NativeParts = SetParts & { readonly recorder: LegSuperblocks };

/** Of a set whose legs carry nothing: its set file speaks for each that is there. */
export function assembleFiled(
  word: CommonSuperblock,
  there: readonly { readonly uuid: string; readonly name: string }[],
): NativeAssembly {
  const ofSet = superblockOfSet(word);
  return assembleNative(
    there.map(({ uuid, name }) => {
      const superblock = { ...ofSet, legUuid: uuid };
      return { name, metadata: { kind: 'superblock', copy: 'a', isWhole: true, superblock } };
    }),
  );
}

/**
 * As `assembleNative`. Only where that finds parts that were started apart each leg's own map is read: it may show that
 * nothing was written there. `devices`: of the inputs, in their order.
 */
export function assembleByMaps(
  client: DmIoClient,
  inputs: readonly NativeLegInput[],
  devices: readonly BlockDevice[],
  done: (assembly: NativeAssembly) => void,
): void {
  const found = assembleNative(inputs);
  if (found.kind === 'assembled' || found.isApart !== true) {
    done(found);
    return;
  }
  const told = [...inputs];
  const ask = (i: number): void => {
    const input = inputs[i];
    if (input === undefined) {
      done(assembleNative(told));
      return;
    }
    const device = devices[i];
    if (input.metadata.kind !== 'superblock' || device === undefined) {
      ask(i + 1);
      return;
    }
    const { superblock } = input.metadata;
    const { setUuid, deviceSectors } = superblock;
    const geometry = { setUuid, regions: regionsOf(superblock) };
    readMap(client, [{ device, deviceSectors }], geometry, slotsOut(superblock), (map) => {
      told[i] = { ...input, isUnwritten: EVIDENCE.isUnwritten(superblock, map) };
      ask(i + 1);
    });
  };
  ask(0);
}

/** Slots whose lack bits the assembly needs: those of all legs that are no members. */
export function slotsToRead(assembly: Assembled): number[] {
  return assembly.legs.filter(({ state }) => state !== 'in-sync').map(({ entry }) => entry.slot);
}

/**
 * What the members' maps say together. First it is made good what a crash has left of a set that grew: the
 * assembly comes back as it is then.
 */
export function readSet(
  client: DmIoClient,
  found: Assembled,
  devices: readonly BlockDevice[],
  done: (assembly: Assembled, map: RegionMap) => void,
): void {
  wipeLeftOvers(client, found, devices, (assembly) => {
    const { ruler, legs } = assembly;
    const members = legs.flatMap(({ state, input, deviceSectors }) => {
      const device = state === 'in-sync' ? devices[input ?? -1] : undefined;
      return device === undefined ? [] : [{ device, deviceSectors }];
    });
    const geometry = { setUuid: ruler.setUuid, regions: regionsOf(ruler) };
    readMap(client, members, geometry, slotsToRead(assembly), (map) => done(assembly, map));
  });
}

/** From what was decided and read to what a MirrorSet is made of. */
export function nativeParts(options: NativeStartOptions): NativeParts {
  const { assembly, map } = options;
  const { ruler } = assembly;
  const recorder = new LegSuperblocks(identityOf(options), assembly.legs.map(pastOf));
  const store = new AreaMap(regionsOf(ruler), ruler.setUuid, {
    lookFirst: (goOn) => recorder.lookAtDistant(goOn),
  });
  const legs = assembly.legs.map((plan) => {
    const { deltaPossible, deviceSectors } = plan;
    return {
      ...legOptions(plan, options),
      ...lacksOf(plan, map, ruler),
      deltaPossible,
      deviceSectors,
      wasIn: isIn(plan.entry.state),
      hasSums: hasSums(plan),
    };
  });
  return {
    ...partsOf(options, legs),
    recorder,
    generation: Math.max(ruler.generation, ...assembly.legs.map(generationOf)),
    dirtyLog: { store, states: map.states, zeroed: ruler.zeroed },
  };
}

/** The same, and this host remembers in a set file what the legs said last. */
export function guarded(
  recorder: LegSuperblocks,
  file: BlockDevice,
  last: CommonSuperblock,
): GuardedLegs {
  return new GuardedLegs(recorder, new FileSuperblock(file, 'no-rollback-check'), last);
}

/**
 * Of a set whose legs carry nothing. `file` null: nobody remembers it. `map`: what the file says of regions, if it
 * does.
 */
export function filedParts(
  options: SetStartOptions,
  file: BlockDevice | null,
  map: FoundMap | null = null,
): SetParts {
  const { ruler, legs: plans } = options.assembly;
  const legs = plans.map((plan) => ({
    ...legOptions(plan, options),
    ...(map !== null && lacksOf(plan, map, ruler)),
  }));
  const parts = partsOf(options, legs);
  if (file === null) return { ...parts, recorder: new NoRecorder() };
  const word = new FileSuperblock(file, 'writes-fail');
  const recorder = new FileRecorder(identityOf(options), word);
  if (map === null) return { ...parts, recorder };
  const store = new AreaMap(regionsOf(ruler), ruler.setUuid, { file: word });
  return { ...parts, recorder, dirtyLog: { store, states: map.states } };
}

function identityOf({ assembly, run, wallClockMs }: SetStartOptions): SetIdentity {
  const { ruler, lastSequence: sequence } = assembly;
  const { setUuid, setName, zeroed, generation } = ruler;
  const here: RunMark = { run: ruler.run, sequence: ruler.sequence };
  const history = [here, ...ruler.history].slice(0, MAX_HISTORY);
  return { setUuid, setName, zeroed, run, history, generation, sequence, wallClockMs };
}

function partsOf(
  { assembly: { ruler, membersEqual } }: SetStartOptions,
  legs: readonly MirrorLegOptions[],
): Omit<SetParts, 'recorder'> {
  const { dataSectors: sectors, regionSectors, generation, clearedGeneration, lost } = ruler;
  const size = { sectors, regionSectors };
  const { scrub: scrubPlace } = ruler;
  return { ...size, legs, generation, clearedGeneration, scrubPlace, membersEqual, lost };
}

/** A leg that comes from a life apart is in sync here later than it was there: `isInSince` tells it by that. */
function generationOf({ own, state }: NativeLegPlan): number {
  return state === 'resyncing' ? (own?.superblock.generation ?? 0) : 0;
}

/** Those of a leg that was told that it is out are for `dmio verify` only. */
function hasSums({ state, own }: NativeLegPlan): boolean {
  return state === 'in-sync' && own?.superblock.hasSums === true && isMemberBySelf(own.superblock);
}

function pastOf({ entry, last, own }: NativeLegPlan): LegPast {
  return { entry, last, copy: own?.copy ?? 'b', found: own };
}

/**
 * Of a set that was made of zeros. True: the leg has been in sync, in a past that the set goes back to. Then it reads
 * zeros where nobody has ever written; one that was still being filled, or went on by itself, may hold anything.
 */
function readsZeros({ own, isOfOurPast }: NativeLegPlan): boolean {
  return isOfOurPast && own !== null && isMemberBySelf(own.superblock);
}

function legOptions(
  { entry, input, state }: NativeLegPlan,
  { devices, names }: SetStartOptions,
): MirrorLegOptions {
  const { uuid, slot, errors, writeMostly, failedByHand, hasVote, replaces } = entry;
  const device = input === null ? null : (devices[input] ?? null);
  assert(input === null || device !== null, 'a leg with metadata has no device');
  const name = input === null ? entry.name : (names[input] ?? entry.name);
  const flags = { writeMostly, failedByHand, hasVote, replaces };
  return { name, startSector: 0, device, state, errors, slot, uuid, ...flags };
}

/** What a leg lacks that is no member; left out: all. */
function lacksOf(
  plan: NativeLegPlan,
  map: FoundMap,
  { zeroed }: Superblock,
): Pick<MirrorLegOptions, 'lacks'> {
  const { entry, state, deltaPossible } = plan;
  if (state === 'in-sync' || (!deltaPossible && !(zeroed && readsZeros(plan)))) return {};
  const lacks = new RegionBits(map.states.length);
  if (deltaPossible) lacks.addAll(map.lackOf(entry.slot));
  const least = deltaPossible ? REGION_STATE.DIRTY : REGION_STATE.CLEAN;
  map.states.forEach((found, region) => {
    if (found >= least) lacks.setRange(region, region);
  });
  return { lacks };
}
