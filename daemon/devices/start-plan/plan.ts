/**
 * Proposes the plan of a start, from the superblocks on the legs or, for plain images, from the mirror
 * state file. core/mirror/assemble/select-superblock.ts gives each leg a state, which load.ts passes to
 * `decideLeg` as one of its facts.
 *
 * Legs are matched by UUID, and paths only say where to look. An outdated leg can claim to be in
 * sync, so the superblocks are also compared with the state file. A mirror is refused if its legs
 * do not contain writes that this host has acknowledged (core/mirror/superblock/rollback-guard.ts).
 *
 * An "input" is a device that was opened as a possible leg, and is referred to by its index in `paths`.
 */
import { UNKNOWN_PATH_PREFIX } from '../../../core/control/leg-name.ts';
import { randomBytes, randomUUID } from 'node:crypto';
import { getItem } from '../../../core/base/assert.ts';
import type { LegReason } from '../../../core/base/reasons.ts';
import { formatBytes } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { advise, formatAdvice } from '../../../core/control/device-text.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { NO_LEG_ERRORS } from '../../../core/control/status.ts';
import { listOutOfSyncSlots } from '../../../core/mirror/assemble/load.ts';
import type { LegInput } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import type { LegPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import type { MergedBitmap } from '../../../core/mirror/format/bitmap-format.ts';
import {
  countRegions,
  estimateMirrorMemory,
  MAX_METADATA_MEMORY_BYTES,
} from '../../../core/mirror/format/describe.ts';
import {
  TRUNCATION_MARK,
  hasMissedUpdate,
  type CommonSuperblock,
} from '../../../core/mirror/format/superblock.ts';
import { isActiveState, type LegState } from '../../../core/mirror/legs/leg.ts';
import {
  planAssemblyFromStateFile,
  buildStateFileSuperblock,
} from '../../../core/mirror/assemble/read-only.ts';
import type { LegRecord, SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { findAtFormerEnds } from '../../legs/former-end.ts';
import { assembleLegs, readLegsMetadata, readMirrorBitmap } from '../../legs/metadata-io.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type {
  MirrorAssembly,
  PlannedLeg,
  ProposedPlan,
} from '../../engine/running-device/mirror-plan.ts';
import type { MirrorSpec } from '../../state/spec/spec.ts';
import { getWholeDevice } from '../../../core/block/offset-device.ts';

type LegDevices = ReadonlyMap<string, BlockDevice>;

/** What the daemon knows about a mirror apart from the metadata on the legs. */
interface KnownMirrorState {
  /** True to refuse superblocks that demand too much memory, because their origin is unknown. */
  readonly limitsMemory?: boolean;
  /** The expected mirror UUID, or null to accept any mirror. */
  readonly mirrorUuid: string | null;
  /** The leg states that this host last stored, or null if this host has never run the mirror. */
  readonly record: SuperblockUpdate | null;
  /** True to search legs without a superblock for one at a former end (legs/former-end.ts). */
  readonly searchesFormerEnds?: boolean;
  /** True if the operator adopts a leg, and thereby accepts that all legs have lost writes. */
  readonly isAdoption?: boolean;
  /** If set, called for each leg whose superblocks cannot be read, after which the planning fails. */
  readonly onUnreadable?: (path: string, reason: string) => void;
  /** The name of the recorded device, for error messages. */
  readonly device?: string;
}

/**
 * Reads the superblocks and bitmaps on the legs, and returns the plan. The legs are not modified,
 * with one exception: if the mirror has grown, the area that held the metadata before may be
 * zeroed.
 * @throws ControlError with code `bad-leg` if the legs do not form the expected mirror; with code
 *   `would-lose-data` if they are stale, rolled back (restored from an older image) or have a split
 *   brain
 */
export async function planWritableMirror(
  devices: LegDevices,
  known: KnownMirrorState,
): Promise<ProposedPlan> {
  return buildAssembledPlan(await readLegInputs(devices, known), devices, known);
}

/**
 * Like `planWritableMirror`, for legs whose paths come from a device record instead of an operator.
 * That record may be outdated.
 * @throws ControlError as `planWritableMirror`, and with code `would-lose-data` if the superblocks
 *   list an in-sync leg that the record does not know, because the known legs may have missed
 *   writes
 */
export async function planRecordedMirror(
  devices: LegDevices,
  known: KnownMirrorState,
): Promise<ProposedPlan> {
  const inputs = await readLegInputs(devices, known);
  const unknown = findUnrecordedLegs(inputs, known);
  if (unknown.length === 0) return buildAssembledPlan(inputs, devices, known);
  // Refuse to start if the superblocks list an in-sync leg that the device record does not. The
  // local legs have been sought by now (daemon/devices/startup/newer-legs.ts), but the operator must specify an export,
  // because superblocks are untrusted input and a server that they name is never contacted automatically.
  const ownLegs = inputs.filter((input) => isLegOfMirror(known, input)).map(({ name }) => name);
  throw new ControlError(
    'would-lose-data',
    `the superblocks list ${unknown.join(' ')} as in sync, but the device record does not list this ` +
      `path. If that leg belongs to this mirror, run: dmio assemble ${[...ownLegs, ...unknown].map(shellQuote).join(' ')}`,
    { code: 'unrecorded-legs', legs: unknown },
  );
}

/**
 * Reads the metadata of each input, in order. Metadata is at the end of a leg and stays in place
 * when the leg grows, so the position for the leg's recorded size is searched too.
 */
async function readLegInputs(
  devices: LegDevices,
  { record, searchesFormerEnds = false, onUnreadable }: Omit<KnownMirrorState, 'mirrorUuid'>,
): Promise<readonly LegInput[]> {
  const lengths = new Map(record?.legs.map((leg) => [leg.path, leg.deviceSectors]));
  const otherSectors = [...new Set(lengths.values())].filter((sectors) => sectors !== undefined);
  const candidates = [...devices].map(([path, device]) => ({
    device,
    knownSectors: lengths.get(path),
    otherSectors,
  }));
  const atEnds = await readLegsMetadata(candidates);
  if (onUnreadable !== undefined) {
    const unreadable = [...devices.keys()].flatMap((path, i) => {
      const metadata = getItem(atEnds, i);
      return metadata.kind === 'invalid' && metadata.isUnreadable === true
        ? [{ path, ...metadata }]
        : [];
    });
    for (const { path, reason } of unreadable) onUnreadable(path, reason);
    const [first] = unreadable;
    if (first !== undefined) throw new ControlError('io', `leg ${first.path} ${first.reason}`);
  }
  const found = searchesFormerEnds ? await findAtFormerEnds([...devices.values()], atEnds) : atEnds;
  return [...devices].map(([name, device], i) => {
    const { sectors } = getWholeDevice(device);
    return { name, metadata: found[i] ?? { kind: 'none' }, sectors };
  });
}

function isLegOfMirror({ mirrorUuid }: KnownMirrorState, { metadata }: LegInput): boolean {
  return metadata.kind === 'superblock' && metadata.superblock.mirrorUuid === mirrorUuid;
}

/**
 * Returns the paths of the absent legs that the newest superblock lists as in sync but the record
 * does not know. Paths that were truncated to fit in the superblock are omitted. Returns none if
 * that superblock is older than the record, because `checkNotRolledBack` refuses such legs.
 */
function findUnrecordedLegs(
  inputs: readonly LegInput[],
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

/**
 * Returns the inputs, with the superblocks of other mirrors treated as invalid, provided that at
 * least one input belongs to the expected mirror. Nothing is written. Disk names can change, so
 * another mirror's disk at a leg's path must not prevent the start.
 */
function invalidateForeignLegs(
  inputs: readonly LegInput[],
  known: KnownMirrorState,
): readonly LegInput[] {
  const belongsToMirror = (input: LegInput): boolean => isLegOfMirror(known, input);
  if (!inputs.some(belongsToMirror)) return inputs;
  return inputs.map((input) => {
    if (input.metadata.kind !== 'superblock' || belongsToMirror(input)) return input;
    const { mirrorName, mirrorUuid: other } = input.metadata.superblock;
    const reason = `belongs to mirror ${mirrorName} (UUID ${other})`;
    return { ...input, metadata: { kind: 'invalid', reason } };
  });
}

/**
 * Returns the inputs, with the superblock of each leg that the record lists as inactive treated as
 * invalid. Nothing is written. This is the fallback after a refused assembly, so that a failed leg
 * that was used elsewhere cannot prevent the other legs from starting.
 */
function invalidateInactiveLegs(
  inputs: readonly LegInput[],
  { record, device = '' }: KnownMirrorState,
): readonly LegInput[] {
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
  '. If the in-sync legs are permanently lost, remove any failed device, and create a new mirror from the data on ' +
  'the remaining leg with: dmio create NAME --mirror LEG NEW --from LEG --force';

/**
 * Checks the superblocks of `inputs` before any bitmap is read. The daemon is exempt from the OOM
 * killer, so other processes would be killed if a crafted superblock exhausted the memory.
 * @throws ControlError with code `bad-leg` if a superblock demands more than
 *   `MAX_METADATA_MEMORY_BYTES`
 */
function checkMetadataMemory(inputs: readonly LegInput[]): void {
  for (const { name, metadata } of inputs) {
    if (metadata.kind !== 'superblock') continue;
    const { superblock } = metadata;
    const bytes = estimateMirrorMemory(superblock);
    if (bytes <= MAX_METADATA_MEMORY_BYTES) continue;
    throw new ControlError(
      'bad-leg',
      `cannot use leg ${name}: its mirror of ${countRegions(superblock)} regions and ${superblock.legs.length} legs ` +
        `needs about ${formatBytes(bytes)} of memory (limit ${formatBytes(MAX_METADATA_MEMORY_BYTES)}). ` +
        'If you trust this leg, run: dmio assemble --no-memory-limit LEG...',
    );
  }
}

/**
 * Selects the authoritative superblock, checks it against what the daemon knows, reads the bitmaps,
 * and returns the plan. If the legs are refused, tries once more without those that the record
 * lists as inactive.
 * @throws ControlError as `planWritableMirror`
 */
async function buildAssembledPlan(
  inputs: readonly LegInput[],
  devices: LegDevices,
  known: KnownMirrorState,
): Promise<ProposedPlan> {
  const paths = [...devices.keys()];
  const blocks = [...devices.values()];
  const ownLegs = invalidateForeignLegs(inputs, known);
  if (known.limitsMemory === true) checkMetadataMemory(ownLegs);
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
  const map = await readMirrorBitmap(found, blocks);
  // Set `lost` if either the superblock or the state file has that flag, because the legs may have
  // been unable to store it. `lost` means that a failed flush may have lost unflushed writes (rule
  // D8 in core/mirror/invariants.md).
  const lost = found.authoritative.lost || known.record?.lost === true;
  const { legs: _, ...assembly } = found;
  return {
    assembly: { ...assembly, authoritative: { ...found.authoritative, lost } },
    bitmap: serializeBitmap(map, found),
    legs: describeLegs(found, known.record, paths),
    paths,
    incarnation: newIncarnationId(),
  };
}

/** Converts the bitmaps to plain arrays that can be sent to another thread. */
function serializeBitmap(map: MergedBitmap, assembly: MirrorAssembly): ProposedPlan['bitmap'] {
  const outOfSync = listOutOfSyncSlots(assembly).map(
    (slot) => [slot, map.getOutOfSync(slot).toWords()] as const,
  );
  const { states, unzeroed, sequence, sequenceBySlot } = map;
  return { states, unzeroed, sequence, sequenceBySlot, outOfSync };
}

/**
 * Returns the plan for a read-only mirror of plain images, using the leg states in the state
 * file's `superblock`. `record` supplies the paths of the legs. The plan has no bitmap.
 * @throws ControlError with code `no-leg` if no in-sync leg is present
 */
export function planFromStateFile(
  superblock: CommonSuperblock,
  record: SuperblockUpdate,
  isPresent: (path: string) => boolean = () => true,
): ProposedPlan {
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
  const legs = describeLegs(found, record, paths).map((leg) => {
    const known = record.legs.find(({ uuid }) => uuid === leg.uuid);
    return { ...leg, failedByHand: known?.failedByHand === true, deviceSectors: 0 };
  });
  const { legs: _, ...assembly } = found;
  return {
    assembly,
    bitmap: null,
    legs,
    paths,
    incarnation: newIncarnationId(),
  };
}

/**
 * Returns the plan for a new read-only mirror of plain images, or for a dry run.
 */
export function planNewMirror(
  name: string,
  spec: MirrorSpec,
  isInSync: (path: string) => boolean,
  writeMostly: readonly string[] = [],
): ProposedPlan {
  const legs = spec.legs.map((path, slot): LegRecord => {
    const hasVote = isInSync(path);
    const state = hasVote ? 'in-sync' : 'resyncing';
    const flags = { writeMostly: writeMostly.includes(path), failedByHand: false, hasVote };
    const rest = { replaces: null, reason: null, errors: NO_LEG_ERRORS };
    return { path, uuid: randomUUID(), slot, state, ...flags, ...rest };
  });
  const identity = {
    mirrorUuid: randomUUID(),
    mirrorName: name,
    zeroed: false,
    run: newIncarnationId(),
    history: [],
    generation: 0,
    sequence: 0,
    wallClockMs: () => Date.now(),
  };
  const record = {
    generation: 0,
    clean: true,
    lost: false,
    legs,
    originSectors: spec.originSectors,
  };
  return planFromStateFile(buildStateFileSuperblock(identity, spec, record, 1), record);
}

/** Returns a random 64-bit ID, in hexadecimal, for one activation of a mirror. */
export function newIncarnationId(): string {
  return randomBytes(8).toString('hex');
}

function checkMirrorUuid(
  { authoritative, authoritativeInput }: MirrorAssembly,
  { mirrorUuid }: KnownMirrorState,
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

/**
 * Throws unless the authoritative superblock includes the last update that this host has seen.
 * Otherwise, acknowledged writes would be lost. If no absent leg can have them, the operator may adopt a leg.
 */
function checkNotRolledBack(
  { authoritative, authoritativeInput, legs }: MirrorAssembly,
  { record, isAdoption = false }: KnownMirrorState,
  paths: readonly string[],
): void {
  if (record?.seen === undefined || !hasMissedUpdate(authoritative, record.seen)) return;
  const inSync = record.legs.filter(({ state }) => state === 'in-sync');
  const inSyncPaths = inSync.map(({ path }) => path);
  const present = legs.filter(({ input }) => input !== null);
  const absent = inSync.filter(({ uuid }) => !present.some(({ entry }) => entry.uuid === uuid));
  const leg = paths[authoritativeInput] ?? '';
  const problem = `leg ${leg} is missing writes that this daemon acknowledged`;
  const refusal = { code: 'rollback', leg, inSyncLegs: inSyncPaths } as const;
  if (absent.length > 0) {
    throw new ControlError(
      'would-lose-data',
      `${problem}. The current data is on ${absent.map(({ path }) => path).join(' or ')}. To start from the outdated data ` +
        'anyway, run: dmio remove NAME && dmio assemble LEG... --degraded',
      refusal,
    );
  }
  if (isAdoption) return;
  const quote = ({ input }: LegPlan): string => shellQuote(getInputPath(paths, input) ?? '');
  const [source] = present.filter(({ state }) => state === 'in-sync').map(quote);
  const advice = advise(
    `${problem}, and no other leg has them. The disks have lost writes, or these are old copies of the legs. An adoption can drop the snapshots`,
    'To continue from the older data',
    `dmio assemble ${present.map(quote).join(' ')} --adopt ${source}`,
  );
  throw new ControlError('would-lose-data', formatAdvice(advice), { ...refusal, advice });
}

/**
 * Throws if a leg that the superblocks list as in sync is absent. That leg may have continued alone, and
 * without a device record, nothing would show that.
 * @param override says how to start anyway
 */
export function checkNoAbsentSource(legs: readonly PlannedLeg[], override: string): void {
  const absent = legs
    .filter(({ state, entry }) => state === 'missing' && entry.state === 'in-sync')
    .map(({ path }) => path);
  if (absent.length === 0) return;
  throw new ControlError(
    'would-lose-data',
    `the mirror also has ${absent.join(' and ')}, which may hold newer data. Connect and name every leg. ` +
      `To start without the writes that only an absent leg has, ${override}`,
    { code: 'absent-legs', legs: absent },
  );
}

/**
 * Returns the path, state and flags of each leg. The path is where the leg was found, or else its
 * recorded path, or else the name in the superblock. An absent leg without a usable path gets the
 * placeholder `/missing/UUID`.
 */
function describeLegs(
  assembly: MirrorAssembly,
  record: SuperblockUpdate | null,
  paths: readonly string[],
): readonly PlannedLeg[] {
  const recordedLegs = new Map(record?.legs.map((leg) => [leg.uuid, leg]));
  const taken = new Set(assembly.legs.flatMap(({ input }) => getInputPath(paths, input) ?? []));
  return assembly.legs.map((leg) => {
    const { entry, input, state, deviceSectors } = leg;
    const before = recordedLegs.get(entry.uuid);
    let path = getInputPath(paths, input);
    if (path === undefined) {
      path = before?.path ?? entry.name;
      // Use a placeholder for the leg's path if the stored name is empty, was truncated to fit in
      // the superblock, or now belongs to another leg.
      if (path === '' || path.endsWith(TRUNCATION_MARK) || taken.has(path))
        path = UNKNOWN_PATH_PREFIX + entry.uuid;
      taken.add(path);
    }
    return {
      ...leg,
      uuid: entry.uuid,
      path,
      slot: entry.slot,
      writeMostly: entry.writeMostly,
      failedByHand: entry.failedByHand,
      replaces: entry.replaces,
      reason: describeLegState(state, entry.failedByHand),
      errors: entry.errors,
      deviceSectors: input === null ? (before?.deviceSectors ?? 0) : deviceSectors,
    };
  });
}

function describeLegState(state: LegState, isManuallyFailed: boolean): LegReason | null {
  if (state === 'missing')
    return { code: 'unavailable', detail: 'not found when the mirror was assembled' };
  if (state !== 'stale') return null;
  return { code: isManuallyFailed ? 'failed-manually' : 'missed-writes' };
}

function getInputPath(paths: readonly string[], input: number | null): string | undefined {
  return input === null ? undefined : paths[input];
}

/**
 * Returns the path of each input that is not a usable leg of the mirror, with the reason. The
 * caller should close these.
 */
export function listExcludedInputs(
  plan: ProposedPlan,
): readonly { readonly path: string; readonly reason: string }[] {
  return plan.assembly.excluded.map(({ input, reason }) => {
    return { path: plan.paths[input] ?? '', reason };
  });
}

export function planToSpec({ assembly, legs }: ProposedPlan): MirrorSpec {
  const { dataSectors: sectors, regionSectors } = assembly.authoritative;
  return { kind: 'mirror', sectors, regionSectors, legs: legs.map(({ path }) => path) };
}

/**
 * Closes the inputs that the plan excludes, and stores a reason in `legs.missing` for each missing
 * leg.
 */
export async function applyPlanToLegs(legs: OpenLegs, plan: ProposedPlan): Promise<void> {
  const excluded = new Map(listExcludedInputs(plan).map(({ path, reason }) => [path, reason]));
  for (const path of excluded.keys()) await legs.closeOne(path);
  for (const { path, state } of plan.legs) {
    if (state !== 'missing' || legs.missing.has(path)) continue;
    const reason = excluded.get(path);
    const message =
      reason === undefined ? 'not found when the mirror was assembled' : `not used: ${reason}`;
    await legs.markMissing(path, message);
  }
}
