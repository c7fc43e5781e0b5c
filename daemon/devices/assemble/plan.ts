/**
 * How a mirror starts: superblocks say who is in sync, those of its legs or that of its set file.
 *
 *   control thread   opens the legs, reads superblocks -> decides (core/mirror/assemble/select-superblock.ts)
 *                    -> reads the members' maps, if there are any -> a SetPlan, plain data
 *   data plane       makes the set of the plan and of the devices as it has them
 *
 * Legs are matched by uuid; paths only say where to look. A leg that lacks what this host has acknowledged is not
 * believed alone, whatever it says of itself: the set file tells (core/mirror/superblock/rollback-guard.ts).
 */
import { randomBytes, randomUUID } from 'node:crypto';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import {
  formatMirrorArgs,
  metadataFolderOf,
  withMirrorLegs,
} from '../../../core/dm/target-mirror.ts';
import { isIn, type LegState } from '../../../core/mirror/legs/leg.ts';
import { assemblyAt, metadataAt, setAt } from '../../legs/metadata.ts';
import { shellWord } from '../../../core/control/shell-quote.ts';
import { assert } from '../../../core/base/assert.ts';
import { NO_LEG_ERRORS } from '../../../core/control/status.ts';
import { geometryOf } from '../../table/geometry.ts';
import { linesOf, mirrorLineOf } from '../../table/table.ts';
import type { SetPlan, Assembled } from '../../runtime/mirror-plan.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { NativeLegPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import { isUuid } from '../../../core/mirror/format/bytes.ts';
import { assembleFiled, slotsToRead } from '../../../core/mirror/assemble/load.ts';
import type { LegRecord, MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import type { RegionBits } from '../../../core/mirror/bitmap/bitset.ts';
import { REGION_STATE, type RegionMap } from '../../../core/mirror/format/bitmap-format.ts';
import { regionsOf } from '../../../core/mirror/format/describe.ts';
import { filedSuperblock } from '../../../core/mirror/superblock/file-store.ts';
import { CUT, hasMissed, type CommonSuperblock } from '../../../core/mirror/format/superblock.ts';
import type { NativeLegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegReason } from '../../../core/base/reasons.ts';

/** Open, by the paths that named them. */
type Devices = ReadonlyMap<string, BlockDevice>;

/** What the daemon knows of a set beside what its legs say. */
export interface NativeKnown {
  readonly setUuid: string | null;
  /** The last record the daemon was told; null: it never saw the set. */
  readonly record: MirrorRecord | null;
  /** Paths to which somebody else has written since the record was made. */
  readonly written?: ReadonlySet<string>;
  /** Without a record: how long legs were when they got their metadata, by their paths. */
  readonly laid?: ReadonlyMap<string, number>;
  /** Of a device on record: its name. */
  readonly device?: string;
}

/**
 * Reads the legs and decides; nothing is written but zeros where a set that grew had its metadata.
 * @throws ControlError bad-leg: no set; would-lose-data: a set that must not be started of these
 */
export async function planNative(devices: Devices, known: NativeKnown): Promise<SetPlan> {
  return planOf(await lookAt(devices, known), devices, known);
}

/**
 * As `planNative`, when nobody has named the legs but a record that may be old.
 * @throws ControlError as `planNative`; would-lose-data: a leg in sync is not on record, others may have missed writes
 */
export async function planRecorded(devices: Devices, known: NativeKnown): Promise<SetPlan> {
  const inputs = await lookAt(devices, known);
  const unknown = unknownLegs(inputs, known);
  if (unknown.length === 0) return planOf(inputs, devices, known);
  // Metadata may be a stranger's: what it names is opened only when an operator says so.
  const ours = inputs.filter((input) => isOf(known, input)).map(({ name }) => name);
  throw new ControlError(
    'would-lose-data',
    `the superblocks list ${unknown.join(' ')} as in sync, but the device record does not list this ` +
      `path. If you trust it, run: dmio assemble ${[...ours, ...unknown].join(' ')}`,
    { code: 'unrecorded-legs', legs: unknown },
  );
}

/** What is on the devices, in their order. */
async function lookAt(
  devices: Devices,
  { record, laid }: NativeKnown,
): Promise<readonly NativeLegInput[]> {
  const lengths = new Map(record?.legs.map((leg) => [leg.path, leg.deviceSectors]) ?? laid);
  const otherSectors = [...new Set(lengths.values())].filter((sectors) => sectors !== undefined);
  const sought = [...devices].map(([path, device]) => ({
    device,
    knownSectors: lengths.get(path),
    otherSectors,
  }));
  const found = await metadataAt(sought);
  return [...devices].map(([name, { sectors }], i) => {
    return { name, metadata: found[i] ?? { kind: 'none' }, sectors };
  });
}

function isOf({ setUuid }: NativeKnown, { metadata }: NativeLegInput): boolean {
  return metadata.kind === 'superblock' && metadata.superblock.setUuid === setUuid;
}

/** Where the latest superblock of the set has legs in sync that the record has never heard of. */
function unknownLegs(inputs: readonly NativeLegInput[], known: NativeKnown): readonly string[] {
  const { record } = known;
  const found = inputs.flatMap((input) => {
    const { metadata } = input;
    return isOf(known, input) && metadata.kind === 'superblock' ? [metadata.superblock] : [];
  });
  const [latest] = found.toSorted((a, b) => b.generation - a.generation || b.sequence - a.sequence);
  if (latest === undefined || record === null) return [];
  const isToldWhoHasMore = record.legs.some(({ state }) => state === 'in-sync');
  if (record.seen !== undefined && hasMissed(latest, record.seen) && isToldWhoHasMore) return [];
  const names = [...inputs.map(({ name }) => name), ...record.legs.map(({ path }) => path)];
  return latest.legs.flatMap(({ uuid, state, name }) => {
    const isThere = found.some(({ legUuid }) => legUuid === uuid);
    const isAsked = state === 'in-sync' && !isThere && !names.includes(name);
    return isAsked && !name.endsWith(CUT) ? [name] : [];
  });
}

const NOWHERE = '/missing/';

/** The path of a leg of which nobody knows where it was: nothing is to be looked for there, or made. */
export function isNowhere(path: string): boolean {
  return path.startsWith(NOWHERE) && isUuid(path.slice(NOWHERE.length));
}

/** Names of disks move: one that a leg had may be that of another set's by now, which says nothing of ours. */
function withoutStrangers(
  inputs: readonly NativeLegInput[],
  known: NativeKnown,
): readonly NativeLegInput[] {
  const isOurs = (input: NativeLegInput): boolean => isOf(known, input);
  if (!inputs.some(isOurs)) return inputs;
  return inputs.map((input) => {
    if (input.metadata.kind !== 'superblock' || isOurs(input)) return input;
    const { setName, setUuid: other } = input.metadata.superblock;
    const reason = `belongs to mirror ${setName} (UUID ${other})`;
    return { ...input, metadata: { kind: 'invalid', reason } };
  });
}

/** What was out when this host last had the set does not keep the others from starting, whatever became of it. */
function withoutLegsOut(
  inputs: readonly NativeLegInput[],
  { record, device = '' }: NativeKnown,
): readonly NativeLegInput[] {
  const out = record?.legs.filter(({ state }) => !isIn(state)) ?? [];
  return inputs.map((input) => {
    if (input.metadata.kind !== 'superblock') return input;
    const { legUuid } = input.metadata.superblock;
    if (!out.some(({ uuid, path }) => uuid === legUuid || path === input.name)) return input;
    const way = `To overwrite it, run: dmio leg re-add ${shellWord(device)} ${shellWord(input.name)} --force`;
    const reason = `the leg was modified while it was out of this mirror. ${way}`;
    return { ...input, metadata: { kind: 'invalid', reason } };
  });
}

const WAY_WITHOUT_MEMBERS =
  '. If the in-sync legs are permanently lost, create a new mirror from the data on ' +
  'the remaining leg: dmio create NAME --mirror LEG NEW --force';

async function planOf(
  inputs: readonly NativeLegInput[],
  devices: Devices,
  known: NativeKnown,
): Promise<SetPlan> {
  const paths = [...devices.keys()];
  const blocks = [...devices.values()];
  const ours = withoutStrangers(inputs, known);
  let found = await assemblyAt(ours, blocks);
  if (found.kind === 'refused') {
    const here = await assemblyAt(withoutLegsOut(ours, known), blocks);
    if (here.kind === 'assembled') found = here;
  }
  if (found.kind === 'refused') {
    if (found.wouldLoseData !== true) throw new ControlError('bad-leg', found.reason);
    const way = found.isApart === true ? '' : WAY_WITHOUT_MEMBERS;
    const code = found.isApart === true ? 'split-brain' : 'only-stale-legs';
    throw new ControlError('would-lose-data', found.reason + way, { code, legs: paths });
  }
  refuseOtherSet(found, known, paths);
  refuseOutdated(found, known, paths);
  const written = writtenApart(found, known);
  const { believed, isAllInDoubt } = withoutWritten(found, written, paths);
  const { assembly, map } = await setAt(believed, blocks);
  if (isAllInDoubt) map.states.fill(REGION_STATE.DIRTY);
  // Where no leg could take note of a loss, the set file has (D8).
  const lost = assembly.ruler.lost || known.record?.lost === true;
  return {
    assembly: { ...assembly, ruler: { ...assembly.ruler, lost } },
    isOnLegs: true,
    map: plainMap(map, assembly),
    legs: legRecords(assembly, { ...known, written }, paths),
    paths,
    run: drawRun(),
  };
}

/** As it crosses threads. */
export function plainMap(map: RegionMap, assembly: Assembled): SetPlan['map'] {
  const lacks = slotsToRead(assembly).map((slot) => [slot, numbersOf(map.lackOf(slot))] as const);
  return { states: map.states, lacks };
}

/**
 * Of a mirror whose legs carry nothing: the set file speaks for those that are there. `record`: where they are.
 * @throws ControlError no-leg: none in sync is there
 */
export function planFiled(
  word: CommonSuperblock,
  record: MirrorRecord,
  isThere: (path: string) => boolean = () => true,
  written: ReadonlySet<string> = new Set(),
): SetPlan {
  const there = record.legs.filter(({ path }) => isThere(path));
  const paths = there.map(({ path }) => path);
  const found = assembleFiled(
    word,
    there.map(({ uuid = '', path }) => ({ uuid, name: path })),
  );
  if (found.kind === 'refused') {
    const each = record.legs.map(({ path, state }) => {
      return `${path} was ${state}${isThere(path) ? '' : ' and is missing'}`;
    });
    throw new ControlError('no-leg', `no in-sync leg is available: ${each.join(', ')}`, {
      code: 'only-stale-legs',
      legs: paths,
    });
  }
  const { believed } = withoutWritten(found, written, paths);
  const legs = legRecords(believed, { setUuid: null, record, written }, paths).map((leg) => {
    const known = record.legs.find(({ uuid }) => uuid === leg.uuid);
    return { ...leg, failedByHand: known?.failedByHand === true, deviceSectors: 0 };
  });
  return { assembly: believed, isOnLegs: false, map: null, legs, paths, run: drawRun() };
}

/**
 * Of a new mirror the first leg is the truth, unless all hold the same: until the others have been copied, none of them
 * may ever stand for the set.
 */
export function planNew(
  name: string,
  table: string,
  areEqual: boolean,
  writeMostly: readonly string[] = [],
): SetPlan {
  const args = mirrorLineOf(table)?.args;
  assert(args !== undefined, 'cannot plan the start of a device that is not a mirror');
  const clean = areEqual || args.sync === 'nosync';
  const legs = args.legs.map((leg, slot): LegRecord => {
    const hasVote = clean || slot === 0;
    const state = hasVote ? 'in-sync' : 'resyncing';
    const flags = { writeMostly: writeMostly.includes(leg.path), failedByHand: false, hasVote };
    const rest = { replaces: null, reason: null, errors: NO_LEG_ERRORS };
    return { ...leg, slot, state, ...flags, ...rest };
  });
  return planOfRecord(name, table, { generation: 0, clean, lost: false, legs }, 1);
}

/** The same of a mirror that is to be: all its legs are there. `sequence`: 1, if it is new. */
export function planOfRecord(
  name: string,
  table: string,
  record: MirrorRecord,
  sequence: number,
): SetPlan {
  const { sectors, regionSectors } = geometryOf(table);
  const slots = new Set(record.legs.map(({ slot }) => slot));
  const numbered = record.legs.map((leg) => {
    const uuid = leg.uuid === undefined || leg.uuid === '' ? randomUUID() : leg.uuid;
    return { ...leg, uuid, slot: leg.slot >= 0 ? leg.slot : takeFree(slots) };
  });
  // Whatever order the table has them in: `dmio table` prints those in sync first.
  const legs = numbered.toSorted((a, b) => a.slot - b.slot);
  const identity = {
    setUuid: randomUUID(),
    setName: name,
    zeroed: false,
    run: drawRun(),
    history: [],
    generation: record.generation,
    sequence: sequence - 1,
    wallClockMs: () => Date.now(),
  };
  const whole = { ...record, legs };
  const word = filedSuperblock(identity, { sectors, regionSectors }, whole, sequence);
  const plan = planFiled(word, whole);
  return metadataFolderOf(linesOf(table)) === null ? plan : withFreshMap(plan, sequence === 1);
}

/** A leg that is not in sync lacks everything, and no map says so yet. Of a new mirror one leg is the truth. */
function withFreshMap(plan: SetPlan, isNew: boolean): SetPlan {
  const { ruler, legs: found, membersEqual } = plan.assembly;
  const areEqual = isNew || membersEqual;
  const legs = found.map((leg) => ({ ...leg, deltaPossible: leg.state === 'in-sync' }));
  const states = new Uint8Array(regionsOf(ruler));
  if (!areEqual) states.fill(REGION_STATE.DIRTY);
  const assembly = { ...plan.assembly, legs, membersEqual: areEqual };
  return { ...plan, assembly, map: { states, lacks: [] } };
}

/** A leg has its number for life; a new one gets the lowest that is free. */
function takeFree(slots: Set<number>): number {
  let slot = 0;
  while (slots.has(slot)) slot += 1;
  slots.add(slot);
  return slot;
}

/** What another daemon has written since a clean stop the metadata tells: it has begun a generation. */
function writtenApart({ ruler }: Assembled, { record, written }: NativeKnown): ReadonlySet<string> {
  const isTold = record?.clean === true && ruler.generation > record.generation;
  return written === undefined || isTold ? new Set() : written;
}

/** What others have written the metadata does not tell: see checks/external-writes.ts. */
function withoutWritten(
  found: Assembled,
  written: ReadonlySet<string>,
  paths: readonly string[],
): { readonly believed: Assembled; readonly isAllInDoubt: boolean } {
  const isWritten = ({ input }: NativeLegPlan): boolean => written.has(pathOf(paths, input) ?? '');
  const members = found.legs.filter(({ state }) => state === 'in-sync');
  const isAllInDoubt = members.every(isWritten);
  const legs = found.legs.map((leg): NativeLegPlan => {
    if (!isWritten(leg) || (isAllInDoubt && members.includes(leg))) return leg;
    const state = members.includes(leg) ? 'resyncing' : leg.state;
    return { ...leg, state, deltaPossible: false, isOfOurPast: false };
  });
  const membersEqual = found.membersEqual && !isAllInDoubt;
  return { believed: { ...found, legs, membersEqual }, isAllInDoubt };
}

export function drawRun(): string {
  return randomBytes(8).toString('hex');
}

function refuseOtherSet(
  { ruler, rulerInput }: Assembled,
  { setUuid }: NativeKnown,
  paths: readonly string[],
): void {
  if (setUuid === null || ruler.setUuid === setUuid) return;
  const whose = `mirror ${ruler.setName} (UUID ${ruler.setUuid})`;
  const path = paths[rulerInput] ?? '';
  throw new ControlError(
    'bad-leg',
    `leg ${path} belongs to ${whose}, not to the mirror with UUID ${setUuid}`,
  );
}

/** What rules must go back to the last superblock this host has seen: what it has acknowledged is in there. */
function refuseOutdated(
  { ruler, rulerInput }: Assembled,
  { record }: NativeKnown,
  paths: readonly string[],
): void {
  if (record?.seen === undefined || !hasMissed(ruler, record.seen)) return;
  const wanted = record.legs.filter(({ state }) => state === 'in-sync').map(({ path }) => path);
  throw new ControlError(
    'would-lose-data',
    `leg ${paths[rulerInput] ?? ''} is missing writes that this daemon acknowledged. ` +
      `The current data is on ${wanted.join(' or ')}. To start from the outdated data ` +
      'anyway, use dmio remove and then dmio assemble',
    { code: 'rollback', leg: paths[rulerInput] ?? '', inSyncLegs: wanted },
  );
}

/** What each leg is called: where it was found, else as the daemon knows it, else its own hint. */
function legRecords(
  assembly: Assembled,
  { record, written = new Set() }: NativeKnown,
  paths: readonly string[],
): readonly LegRecord[] {
  const remembered = new Map(record?.legs.map((leg) => [leg.uuid, leg]));
  const taken = new Set(assembly.legs.flatMap(({ input }) => pathOf(paths, input) ?? []));
  return assembly.legs.map(({ entry, input, state, isPutBack, deviceSectors }) => {
    const before = remembered.get(entry.uuid);
    let path = pathOf(paths, input);
    if (path === undefined) {
      path = before?.path ?? entry.name;
      // Somebody else is there now, or there was no room for the whole name.
      if (path === '' || path.endsWith(CUT) || taken.has(path)) path = NOWHERE + entry.uuid;
      taken.add(path);
    }
    return {
      uuid: entry.uuid,
      path,
      slot: entry.slot,
      startSector: before?.startSector ?? 0,
      writeMostly: entry.writeMostly,
      failedByHand: entry.failedByHand,
      replaces: entry.replaces,
      state,
      reason: isPutBack
        ? { code: 'rolled-back' }
        : reasonFor(state, entry.failedByHand, written.has(path)),
      errors: entry.errors,
      deviceSectors: input === null ? before?.deviceSectors : deviceSectors,
    };
  });
}

function reasonFor(state: LegState, isByHand: boolean, isWritten: boolean): LegReason | null {
  if (isWritten && state === 'in-sync') return { code: 'possibly-modified-externally' };
  if (isWritten && state === 'resyncing') return { code: 'modified-externally' };
  if (state === 'missing') return { code: 'not-found' };
  if (state !== 'stale') return null;
  return { code: isByHand ? 'failed-manually' : 'missed-writes' };
}

function pathOf(paths: readonly string[], input: number | null): string | undefined {
  return input === null ? undefined : paths[input];
}

function numbersOf(bits: RegionBits): Uint32Array {
  const numbers = new Uint32Array(bits.count);
  let region = bits.next(0);
  for (let i = 0; region >= 0; i += 1) {
    numbers[i] = region;
    region = bits.next(region + 1);
  }
  return numbers;
}

/** Inputs that are no legs of the set, to be closed; with the reason. */
export function excludedOf(
  plan: SetPlan,
): readonly { readonly path: string; readonly reason: string }[] {
  return plan.assembly.excluded.map(({ input, reason }) => {
    return { path: plan.paths[input] ?? '', reason };
  });
}

/** `metadataFolder`: of a set whose metadata is not on the legs. */
export function tableOfPlan({ assembly, legs }: SetPlan, metadataFolder: string | null): string {
  const { dataSectors, regionSectors } = assembly.ruler;
  const words = formatMirrorArgs({
    logType: 'native',
    logDevice: null,
    regionSectors,
    sync: undefined,
    metadataFolder,
    legs,
    features: { handleErrors: true, keepLog: false },
  });
  return `0 ${dataSectors} mirror ${words}`;
}

/** The lines of a device on record, with the legs of the plan. */
export function tableWith(lines: readonly string[], plan: SetPlan): readonly string[] {
  if (plan.isOnLegs) return [tableOfPlan(plan, null)];
  return lines.map((line) => withMirrorLegs(line, plan.legs));
}

/** What has no device is said to be missing; what is no leg of the set is let go. */
export async function fitLegs(legs: OpenLegs, plan: SetPlan): Promise<void> {
  const excluded = new Map(excludedOf(plan).map(({ path, reason }) => [path, reason]));
  for (const path of excluded.keys()) await legs.closeOne(path);
  for (const { path, state } of plan.legs) {
    if (state !== 'missing' || legs.missing.has(path)) continue;
    const reason = excluded.get(path);
    const what =
      reason === undefined ? 'not found when the mirror was assembled' : `not used: ${reason}`;
    legs.missing.set(path, what);
  }
}
