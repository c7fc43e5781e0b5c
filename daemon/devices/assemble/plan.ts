/**
 * How a mirror starts: superblocks say who is in sync, those of its legs or that of its set file.
 *
 *   control thread   opens the legs, reads superblocks -> decides (core/mirror/assemble/select-superblock.ts)
 *                    -> reads the members' maps, if there are any -> a MirrorPlan, plain data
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
  parseMetadataDir,
  withMirrorLegs,
} from '../../../core/dm/target-mirror.ts';
import { isActiveState, type LegState } from '../../../core/mirror/legs/leg.ts';
import { assembleLegs, readLegsMetadata, readMirrorBitmap } from '../../legs/metadata.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { assert } from '../../../core/base/assert.ts';
import { NO_LEG_ERRORS } from '../../../core/control/status.ts';
import { parseMirrorGeometry } from '../../table/geometry.ts';
import { splitTableLines, parseMirrorLine } from '../../table/table.ts';
import type { MirrorPlan, MirrorAssembly } from '../../runtime/mirror-plan.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { NativeLegPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import { isUuid } from '../../../core/mirror/format/bytes.ts';
import {
  planAssemblyFromStateFile,
  listOutOfSyncSlots,
} from '../../../core/mirror/assemble/load.ts';
import type { LegRecord, SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { RegionBitset } from '../../../core/mirror/bitmap/bitset.ts';
import { REGION_STATE, type MergedBitmap } from '../../../core/mirror/format/bitmap-format.ts';
import { countRegions } from '../../../core/mirror/format/describe.ts';
import { buildStateFileSuperblock } from '../../../core/mirror/superblock/file-store.ts';
import {
  TRUNCATION_MARK,
  hasMissedUpdate,
  type CommonSuperblock,
} from '../../../core/mirror/format/superblock.ts';
import type { NativeLegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegReason } from '../../../core/base/reasons.ts';

/** Open, by the paths that named them. */
type LegDevices = ReadonlyMap<string, BlockDevice>;

/** What the daemon knows of a set beside what its legs say. */
export interface KnownMirrorState {
  readonly setUuid: string | null;
  /** The last record the daemon was told; null: it never saw the set. */
  readonly record: SuperblockUpdate | null;
  /** Paths to which somebody else has written since the record was made. */
  readonly externallyWritten?: ReadonlySet<string>;
  /** Without a record: how long legs were when they got their metadata, by their paths. */
  readonly formattedSectors?: ReadonlyMap<string, number>;
  /** Of a device on record: its name. */
  readonly device?: string;
}

/**
 * Reads the legs and decides; nothing is written but zeros where a set that grew had its metadata.
 * @throws ControlError bad-leg: no set; would-lose-data: a set that must not be started of these
 */
export async function planNativeMirror(
  devices: LegDevices,
  known: KnownMirrorState,
): Promise<MirrorPlan> {
  return buildNativePlan(await readLegInputs(devices, known), devices, known);
}

/**
 * As `planNativeMirror`, when nobody has named the legs but a record that may be old.
 * @throws ControlError as `planNativeMirror`; would-lose-data: a leg in sync is not on record, others may have missed writes
 */
export async function planRecordedMirror(
  devices: LegDevices,
  known: KnownMirrorState,
): Promise<MirrorPlan> {
  const inputs = await readLegInputs(devices, known);
  const unknown = findUnrecordedLegs(inputs, known);
  if (unknown.length === 0) return buildNativePlan(inputs, devices, known);
  // Metadata may be a stranger's: what it names is opened only when an operator says so.
  const ownLegs = inputs.filter((input) => isLegOfMirror(known, input)).map(({ name }) => name);
  throw new ControlError(
    'would-lose-data',
    `the superblocks list ${unknown.join(' ')} as in sync, but the device record does not list this ` +
      `path. If you trust it, run: dmio assemble ${[...ownLegs, ...unknown].join(' ')}`,
    { code: 'unrecorded-legs', legs: unknown },
  );
}

/** What is on the devices, in their order. */
async function readLegInputs(
  devices: LegDevices,
  { record, formattedSectors }: KnownMirrorState,
): Promise<readonly NativeLegInput[]> {
  const lengths = new Map(
    record?.legs.map((leg) => [leg.path, leg.deviceSectors]) ?? formattedSectors,
  );
  const otherSectors = [...new Set(lengths.values())].filter((sectors) => sectors !== undefined);
  const candidates = [...devices].map(([path, device]) => ({
    device,
    knownSectors: lengths.get(path),
    otherSectors,
  }));
  const found = await readLegsMetadata(candidates);
  return [...devices].map(([name, { sectors }], i) => {
    return { name, metadata: found[i] ?? { kind: 'none' }, sectors };
  });
}

function isLegOfMirror(
  { setUuid: mirrorUuid }: KnownMirrorState,
  { metadata }: NativeLegInput,
): boolean {
  return metadata.kind === 'superblock' && metadata.superblock.mirrorUuid === mirrorUuid;
}

/** Where the latest superblock of the set has legs in sync that the record has never heard of. */
function findUnrecordedLegs(
  inputs: readonly NativeLegInput[],
  known: KnownMirrorState,
): readonly string[] {
  const { record } = known;
  const found = inputs.flatMap((input) => {
    const { metadata } = input;
    return isLegOfMirror(known, input) && metadata.kind === 'superblock'
      ? [metadata.superblock]
      : [];
  });
  const [latest] = found.toSorted((a, b) => b.generation - a.generation || b.sequence - a.sequence);
  if (latest === undefined || record === null) return [];
  const recordHasInSyncLeg = record.legs.some(({ state }) => state === 'in-sync');
  if (record.seen !== undefined && hasMissedUpdate(latest, record.seen) && recordHasInSyncLeg)
    return [];
  const names = [...inputs.map(({ name }) => name), ...record.legs.map(({ path }) => path)];
  return latest.legs.flatMap(({ uuid, state, name }) => {
    const isPresent = found.some(({ legUuid }) => legUuid === uuid);
    const isUnrecorded = state === 'in-sync' && !isPresent && !names.includes(name);
    return isUnrecorded && !name.endsWith(TRUNCATION_MARK) ? [name] : [];
  });
}

const UNKNOWN_PATH_PREFIX = '/missing/';

/** The path of a leg of which nobody knows where it was: nothing is to be looked for there, or made. */
export function isUnknownPath(path: string): boolean {
  return path.startsWith(UNKNOWN_PATH_PREFIX) && isUuid(path.slice(UNKNOWN_PATH_PREFIX.length));
}

/** Names of disks move: one that a leg had may be that of another set's by now, which says nothing of ours. */
function invalidateForeignLegs(
  inputs: readonly NativeLegInput[],
  known: KnownMirrorState,
): readonly NativeLegInput[] {
  const belongsToMirror = (input: NativeLegInput): boolean => isLegOfMirror(known, input);
  if (!inputs.some(belongsToMirror)) return inputs;
  return inputs.map((input) => {
    if (input.metadata.kind !== 'superblock' || belongsToMirror(input)) return input;
    const { mirrorName, mirrorUuid: other } = input.metadata.superblock;
    const reason = `belongs to mirror ${mirrorName} (UUID ${other})`;
    return { ...input, metadata: { kind: 'invalid', reason } };
  });
}

/** What was out when this host last had the set does not keep the others from starting, whatever became of it. */
function invalidateInactiveLegs(
  inputs: readonly NativeLegInput[],
  { record, device = '' }: KnownMirrorState,
): readonly NativeLegInput[] {
  const inactive = record?.legs.filter(({ state }) => !isActiveState(state)) ?? [];
  return inputs.map((input) => {
    if (input.metadata.kind !== 'superblock') return input;
    const { legUuid } = input.metadata.superblock;
    if (!inactive.some(({ uuid, path }) => uuid === legUuid || path === input.name)) return input;
    const hint = `To overwrite it, run: dmio leg re-add ${shellQuote(device)} ${shellQuote(input.name)} --force`;
    const reason = `the leg was modified while it was out of this mirror. ${hint}`;
    return { ...input, metadata: { kind: 'invalid', reason } };
  });
}

const NO_IN_SYNC_LEG_HINT =
  '. If the in-sync legs are permanently lost, create a new mirror from the data on ' +
  'the remaining leg: dmio create NAME --mirror LEG NEW --force';

async function buildNativePlan(
  inputs: readonly NativeLegInput[],
  devices: LegDevices,
  known: KnownMirrorState,
): Promise<MirrorPlan> {
  const paths = [...devices.keys()];
  const blocks = [...devices.values()];
  const ownLegs = invalidateForeignLegs(inputs, known);
  let found = await assembleLegs(ownLegs, blocks);
  if (found.kind === 'refused') {
    const retried = await assembleLegs(invalidateInactiveLegs(ownLegs, known), blocks);
    if (retried.kind === 'assembled') found = retried;
  }
  if (found.kind === 'refused') {
    if (found.wouldLoseData !== true) throw new ControlError('bad-leg', found.reason);
    const hint = found.isSplitBrain === true ? '' : NO_IN_SYNC_LEG_HINT;
    const code = found.isSplitBrain === true ? 'split-brain' : 'only-stale-legs';
    throw new ControlError('would-lose-data', found.reason + hint, { code, legs: paths });
  }
  checkMirrorUuid(found, known, paths);
  checkNotRolledBack(found, known, paths);
  const externallyWritten = getUntrackedWrites(found, known);
  const { trusted, isAllInDoubt: isAllDirty } = demoteWrittenLegs(found, externallyWritten, paths);
  const { assembly, map } = await readMirrorBitmap(trusted, blocks);
  if (isAllDirty) map.states.fill(REGION_STATE.DIRTY);
  // Where no leg could take note of a loss, the set file has (D8).
  const lost = assembly.authoritative.lost || known.record?.lost === true;
  return {
    assembly: { ...assembly, authoritative: { ...assembly.authoritative, lost } },
    hasMetadataOnLegs: true,
    bitmap: serializeBitmap(map, assembly),
    legs: buildLegRecords(assembly, { ...known, externallyWritten }, paths),
    paths,
    incarnation: newIncarnationId(),
  };
}

/** As it crosses threads. */
export function serializeBitmap(map: MergedBitmap, assembly: MirrorAssembly): MirrorPlan['bitmap'] {
  const outOfSync = listOutOfSyncSlots(assembly).map(
    (slot) => [slot, listSetBits(map.getOutOfSync(slot))] as const,
  );
  return { states: map.states, outOfSync };
}

/**
 * Of a mirror whose legs carry nothing: the set file speaks for those that are there. `record`: where they are.
 * @throws ControlError no-leg: none in sync is there
 */
export function planFromStateFile(
  superblock: CommonSuperblock,
  record: SuperblockUpdate,
  isPresent: (path: string) => boolean = () => true,
  externallyWritten: ReadonlySet<string> = new Set(),
): MirrorPlan {
  const present = record.legs.filter(({ path }) => isPresent(path));
  const paths = present.map(({ path }) => path);
  const found = planAssemblyFromStateFile(
    superblock,
    present.map(({ uuid = '', path }) => ({ uuid, name: path })),
  );
  if (found.kind === 'refused') {
    const descriptions = record.legs.map(({ path, state }) => {
      return `${path} was ${state}${isPresent(path) ? '' : ' and is missing'}`;
    });
    throw new ControlError('no-leg', `no in-sync leg is available: ${descriptions.join(', ')}`, {
      code: 'only-stale-legs',
      legs: paths,
    });
  }
  const { trusted } = demoteWrittenLegs(found, externallyWritten, paths);
  const legs = buildLegRecords(trusted, { setUuid: null, record, externallyWritten }, paths).map(
    (leg) => {
      const known = record.legs.find(({ uuid }) => uuid === leg.uuid);
      return { ...leg, failedByHand: known?.failedByHand === true, deviceSectors: 0 };
    },
  );
  return {
    assembly: trusted,
    hasMetadataOnLegs: false,
    bitmap: null,
    legs,
    paths,
    incarnation: newIncarnationId(),
  };
}

/**
 * Of a new mirror the first leg is the truth, unless all hold the same: until the others have been copied, none of them
 * may ever stand for the set.
 */
export function planNewMirror(
  name: string,
  table: string,
  areEqual: boolean,
  writeMostly: readonly string[] = [],
): MirrorPlan {
  const args = parseMirrorLine(table)?.args;
  assert(args !== undefined, 'cannot plan the start of a device that is not a mirror');
  const clean = areEqual || args.sync === 'nosync';
  const legs = args.legs.map((leg, slot): LegRecord => {
    const hasVote = clean || slot === 0;
    const state = hasVote ? 'in-sync' : 'resyncing';
    const flags = { writeMostly: writeMostly.includes(leg.path), failedByHand: false, hasVote };
    const rest = { replaces: null, reason: null, errors: NO_LEG_ERRORS };
    return { ...leg, slot, state, ...flags, ...rest };
  });
  return planFromLegStates(name, table, { generation: 0, clean, lost: false, legs }, 1);
}

/** The same of a mirror that is to be: all its legs are there. `sequence`: 1, if it is new. */
export function planFromLegStates(
  name: string,
  table: string,
  record: SuperblockUpdate,
  sequence: number,
): MirrorPlan {
  const { sectors, regionSectors } = parseMirrorGeometry(table);
  const slots = new Set(record.legs.map(({ slot }) => slot));
  const numbered = record.legs.map((leg) => {
    const uuid = leg.uuid === undefined || leg.uuid === '' ? randomUUID() : leg.uuid;
    return { ...leg, uuid, slot: leg.slot >= 0 ? leg.slot : allocateSlot(slots) };
  });
  // Whatever order the table has them in: `dmio table` prints those in sync first.
  const legs = numbered.toSorted((a, b) => a.slot - b.slot);
  const identity = {
    mirrorUuid: randomUUID(),
    mirrorName: name,
    zeroed: false,
    run: newIncarnationId(),
    history: [],
    generation: record.generation,
    sequence: sequence - 1,
    wallClockMs: () => Date.now(),
  };
  const numberedState = { ...record, legs };
  const superblock = buildStateFileSuperblock(
    identity,
    { sectors, regionSectors },
    numberedState,
    sequence,
  );
  const plan = planFromStateFile(superblock, numberedState);
  return parseMetadataDir(splitTableLines(table)) === null
    ? plan
    : withInitialBitmap(plan, sequence === 1);
}

/** A leg that is not in sync lacks everything, and no map says so yet. Of a new mirror one leg is the truth. */
function withInitialBitmap(plan: MirrorPlan, isNew: boolean): MirrorPlan {
  const { authoritative, legs: found, isClean } = plan.assembly;
  const areEqual = isNew || isClean;
  const legs = found.map((leg) => ({ ...leg, canResyncFromBitmap: leg.state === 'in-sync' }));
  const states = new Uint8Array(countRegions(authoritative));
  if (!areEqual) states.fill(REGION_STATE.DIRTY);
  const assembly = { ...plan.assembly, legs, isClean: areEqual };
  return { ...plan, assembly, bitmap: { states, outOfSync: [] } };
}

/** A leg has its number for life; a new one gets the lowest that is free. */
function allocateSlot(slots: Set<number>): number {
  let slot = 0;
  while (slots.has(slot)) slot += 1;
  slots.add(slot);
  return slot;
}

/** What another daemon has written since a clean stop the metadata tells: it has begun a generation. */
function getUntrackedWrites(
  { authoritative }: MirrorAssembly,
  { record, externallyWritten }: KnownMirrorState,
): ReadonlySet<string> {
  const isTrackedByMetadata =
    record?.clean === true && authoritative.generation > record.generation;
  return externallyWritten === undefined || isTrackedByMetadata ? new Set() : externallyWritten;
}

/** What others have written the metadata does not tell: see checks/external-writes.ts. */
function demoteWrittenLegs(
  found: MirrorAssembly,
  written: ReadonlySet<string>,
  paths: readonly string[],
): { readonly trusted: MirrorAssembly; readonly isAllInDoubt: boolean } {
  const isWritten = ({ input }: NativeLegPlan): boolean =>
    written.has(getInputPath(paths, input) ?? '');
  const inSyncLegs = found.legs.filter(({ state }) => state === 'in-sync');
  const isAllDirty = inSyncLegs.every(isWritten);
  const legs = found.legs.map((leg): NativeLegPlan => {
    if (!isWritten(leg) || (isAllDirty && inSyncLegs.includes(leg))) return leg;
    const state = inSyncLegs.includes(leg) ? 'resyncing' : leg.state;
    return { ...leg, state, canResyncFromBitmap: false, hasKnownHistory: false };
  });
  const isClean = found.isClean && !isAllDirty;
  return { trusted: { ...found, legs, isClean }, isAllInDoubt: isAllDirty };
}

export function newIncarnationId(): string {
  return randomBytes(8).toString('hex');
}

function checkMirrorUuid(
  { authoritative, authoritativeInput }: MirrorAssembly,
  { setUuid: mirrorUuid }: KnownMirrorState,
  paths: readonly string[],
): void {
  if (mirrorUuid === null || authoritative.mirrorUuid === mirrorUuid) return;
  const owner = `mirror ${authoritative.mirrorName} (UUID ${authoritative.mirrorUuid})`;
  const path = paths[authoritativeInput] ?? '';
  throw new ControlError(
    'bad-leg',
    `leg ${path} belongs to ${owner}, not to the mirror with UUID ${mirrorUuid}`,
  );
}

/** What rules must go back to the last superblock this host has seen: what it has acknowledged is in there. */
function checkNotRolledBack(
  { authoritative, authoritativeInput }: MirrorAssembly,
  { record }: KnownMirrorState,
  paths: readonly string[],
): void {
  if (record?.seen === undefined || !hasMissedUpdate(authoritative, record.seen)) return;
  const inSyncPaths = record.legs
    .filter(({ state }) => state === 'in-sync')
    .map(({ path }) => path);
  throw new ControlError(
    'would-lose-data',
    `leg ${paths[authoritativeInput] ?? ''} is missing writes that this daemon acknowledged. ` +
      `The current data is on ${inSyncPaths.join(' or ')}. To start from the outdated data ` +
      'anyway, use dmio remove and then dmio assemble',
    { code: 'rollback', leg: paths[authoritativeInput] ?? '', inSyncLegs: inSyncPaths },
  );
}

/** What each leg is called: where it was found, else as the daemon knows it, else its own hint. */
function buildLegRecords(
  assembly: MirrorAssembly,
  { record, externallyWritten = new Set() }: KnownMirrorState,
  paths: readonly string[],
): readonly LegRecord[] {
  const recordedLegs = new Map(record?.legs.map((leg) => [leg.uuid, leg]));
  const taken = new Set(assembly.legs.flatMap(({ input }) => getInputPath(paths, input) ?? []));
  return assembly.legs.map(({ entry, input, state, isRolledBack, deviceSectors }) => {
    const before = recordedLegs.get(entry.uuid);
    let path = getInputPath(paths, input);
    if (path === undefined) {
      path = before?.path ?? entry.name;
      // Somebody else is there now, or there was no room for the whole name.
      if (path === '' || path.endsWith(TRUNCATION_MARK) || taken.has(path))
        path = UNKNOWN_PATH_PREFIX + entry.uuid;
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
      reason: isRolledBack
        ? { code: 'rolled-back' }
        : describeLegState(state, entry.failedByHand, externallyWritten.has(path)),
      errors: entry.errors,
      deviceSectors: input === null ? before?.deviceSectors : deviceSectors,
    };
  });
}

function describeLegState(
  state: LegState,
  isManuallyFailed: boolean,
  isWritten: boolean,
): LegReason | null {
  if (isWritten && state === 'in-sync') return { code: 'possibly-modified-externally' };
  if (isWritten && state === 'resyncing') return { code: 'modified-externally' };
  if (state === 'missing') return { code: 'not-found' };
  if (state !== 'stale') return null;
  return { code: isManuallyFailed ? 'failed-manually' : 'missed-writes' };
}

function getInputPath(paths: readonly string[], input: number | null): string | undefined {
  return input === null ? undefined : paths[input];
}

function listSetBits(bits: RegionBitset): Uint32Array {
  const numbers = new Uint32Array(bits.count);
  let region = bits.next(0);
  for (let i = 0; region >= 0; i += 1) {
    numbers[i] = region;
    region = bits.next(region + 1);
  }
  return numbers;
}

/** Inputs that are no legs of the set, to be closed; with the reason. */
export function listExcludedInputs(
  plan: MirrorPlan,
): readonly { readonly path: string; readonly reason: string }[] {
  return plan.assembly.excluded.map(({ input, reason }) => {
    return { path: plan.paths[input] ?? '', reason };
  });
}

/** `metadataDir`: of a set whose metadata is not on the legs. */
export function formatPlanTable(
  { assembly, legs }: MirrorPlan,
  metadataDir: string | null,
): string {
  const { dataSectors, regionSectors } = assembly.authoritative;
  const args = formatMirrorArgs({
    logType: 'native',
    logDevice: null,
    regionSectors,
    sync: undefined,
    metadataDir,
    legs,
    features: { handleErrors: true, keepLog: false },
  });
  return `0 ${dataSectors} mirror ${args}`;
}

/** The lines of a device on record, with the legs of the plan. */
export function applyPlanToTable(lines: readonly string[], plan: MirrorPlan): readonly string[] {
  if (plan.hasMetadataOnLegs) return [formatPlanTable(plan, null)];
  return lines.map((line) => withMirrorLegs(line, plan.legs));
}

/** What has no device is said to be missing; what is no leg of the set is let go. */
export async function applyPlanToLegs(legs: OpenLegs, plan: MirrorPlan): Promise<void> {
  const excluded = new Map(listExcludedInputs(plan).map(({ path, reason }) => [path, reason]));
  for (const path of excluded.keys()) await legs.closeOne(path);
  for (const { path, state } of plan.legs) {
    if (state !== 'missing' || legs.missing.has(path)) continue;
    const reason = excluded.get(path);
    const message =
      reason === undefined ? 'not found when the mirror was assembled' : `not used: ${reason}`;
    legs.missing.set(path, message);
  }
}
