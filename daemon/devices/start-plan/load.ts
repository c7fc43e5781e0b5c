/**
 * Plans the start of an existing mirror: reads its metadata, and then applies the verdicts of
 * `decideLeg` to the legs.
 */
import { ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import type { LegReason } from '../../../core/base/reasons.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { advise, formatAdvice } from '../../../core/control/device-text.ts';
import { getImageSectors } from '../../../core/mirror/format/superblock.ts';
import { isPeerLeg } from '../../../core/control/leg-name.ts';
import { describeLegReason } from '../../../core/control/leg-text.ts';
import type { LegRefusalReason } from '../../../core/control/refusal.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { openErrorToControlError } from '../../host/files/classify-open-error.ts';
import { checkContestedLegs, decideStartingLegs } from '../../legs/inspect/starting-legs.ts';
import { probeLeg } from '../../legs/inspect/inspect.ts';
import { formatGptRelocation } from '../../legs/inspect/size-rule.ts';
import { markAsModified } from '../../legs/inspect/write-stamps.ts';
import { findLegsWithMetadata } from '../../legs/inspect/superblocks.ts';
import { readRemovedSuperblock } from '../../legs/metadata-io.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type {
  MirrorPlan,
  PlannedLeg,
  ProposedPlan,
} from '../../engine/running-device/mirror-plan.ts';
import type { MirrorSpec } from '../../state/spec/spec.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import type { DeviceContext } from '../context.ts';
import {
  listExcludedInputs,
  planWritableMirror,
  planRecordedMirror,
  planFromStateFile,
} from './plan.ts';
import { checkAdoption } from './adoption.ts';
import { approvePlan, planLeftOutLeg, type LeftOutLeg } from './approve.ts';

/** The device record of a mirror. `mirror` holds the leg states that this host last stored. */
interface MirrorRecord extends DeviceRecord {
  readonly spec: MirrorSpec;
  readonly mirror: SuperblockUpdate;
}

/**
 * Plans the start of a mirror from its device record.
 * @throws ControlError if no in-sync leg is available, the metadata cannot be read, or as
 *   `decideStartingLegs`
 */
export async function loadRecordedMirror(
  record: MirrorRecord,
  legs: OpenLegs,
  context: DeviceContext,
): Promise<MirrorPlan> {
  const read = legs.isReadOnly ? planReadOnlyRestart : planFromRecordedLegs;
  // If the mirror cannot start without a contested leg, the holder of that leg is the cause.
  return planTrustedLegs('restart', legs, record, () =>
    read(record, legs, context).catch((error: unknown) => {
      const [inUse] = legs.suspects.values();
      throw openErrorToControlError(inUse ?? error);
    }),
  );
}

/**
 * Returns the plan that `read` makes from the metadata, with the verdicts on its legs applied. If a leg
 * has to be left out, the leg becomes missing and the metadata of the others is read again.
 * @param adoptedLeg the leg whose content the operator wants to keep
 * @throws ControlError as `read` or `decideStartingLegs`
 */
export async function planTrustedLegs(
  kind: 'assemble' | 'restart',
  legs: OpenLegs,
  record: DeviceRecord | null,
  read: () => Promise<ProposedPlan>,
  adoptedLeg?: string,
): Promise<MirrorPlan> {
  const { isReadOnly } = legs;
  const leftOutByUuid = new Map<string | undefined, LeftOutLeg>();
  for (;;) {
    const plan = await read();
    for (const { path, onDisk } of plan.legs)
      if (onDisk !== null) legs.setDataOffset(path, onDisk.superblock.dataOffsetSectors);
    const { authoritative } = plan.assembly;
    const bitmapSequences = plan.bitmap?.sequenceBySlot;
    const mirror = { adoptedLeg, legs, record, authoritative, planned: plan.legs, bitmapSequences };
    if (kind === 'restart') await checkContestedLegs(mirror);
    const verdicts = await decideStartingLegs(mirror);
    if ([...verdicts.values()].every((verdict) => verdict.kind !== 'leave-out')) {
      const planned = plan.legs.map((leg) => {
        const leftOut = leftOutByUuid.get(leg.uuid);
        if (leftOut !== undefined) return planLeftOutLeg(leg, leftOut);
        return { ...leg, hasUnreadableHead: verdicts.get(leg.path)?.hasUnreadableHead };
      });
      const recordedUuid = record?.mirrorUuid;
      const approved = approvePlan({ ...plan, legs: planned }, verdicts, {
        isReadOnly,
        recordedUuid,
      });
      await checkAdoption(mirror, approved);
      return approved;
    }
    for (const { path, uuid } of plan.legs) {
      const verdict = verdicts.get(path);
      if (verdict?.kind !== 'leave-out') continue;
      // An overwritten label or an older superblock needs no mark, because the re-add finds it again.
      if (verdict.reason === 'modified') markAsModified(legs, path);
      const reason = toLegReason(verdict.reason);
      leftOutByUuid.set(uuid, { path, reason });
      await legs.markMissing(path, `${path}: ${describeLegReason(reason)}`);
    }
  }
}

function toLegReason(refusal: LegRefusalReason): LegReason {
  if (refusal === 'older-copy') return { code: 'rolled-back' };
  return { code: refusal === 'modified' ? 'modified-externally' : 'label-overwritten' };
}

/**
 * Plans the restart of a read-only mirror. Such a device has a UUID of its own and no rollback check, so
 * the UUIDs of the legs must show that these are still the same mirror's in-sync legs.
 * @throws ControlError as `planWritableMirror` or `planFromRecord`, or with code `would-lose-data`
 */
async function planReadOnlyRestart(
  record: MirrorRecord,
  legs: OpenLegs,
  context: DeviceContext,
): Promise<ProposedPlan> {
  const recorded = record.mirror.legs;
  const hasSuperblocks = recorded.some(({ deviceSectors = 0 }) => deviceSectors > 0);
  if (!hasSuperblocks) return planFromRecord(record, legs, context);
  const plan = await planWritableMirror(requireOpenLegs(record, legs), {
    mirrorUuid: null,
    record: null,
    onUnreadable: legs.onUnreadable,
  });
  const sources = recorded.filter(({ state }) => state === 'in-sync');
  const isKnownSource = ({ state, uuid }: PlannedLeg): boolean =>
    state === 'in-sync' && sources.some((source) => source.uuid === uuid);
  if (plan.legs.some(isKnownSource)) return plan;
  throw new ControlError(
    'would-lose-data',
    `no leg that was in sync is available. Connect ${sources.map(({ path }) => path).join(' or ')}. To ` +
      `read the present legs anyway, run: dmio remove ${shellQuote(record.name)} && dmio assemble --read-only --degraded LEG...`,
  );
}

/** @throws ControlError with code `no-leg` if none of the recorded legs is open */
function requireOpenLegs({ spec }: MirrorRecord, legs: OpenLegs): ReadonlyMap<string, BlockDevice> {
  const blocks = legs.getBlockDevices(spec.legs);
  if (blocks.size === 0) {
    const reasons = [...legs.missing.values()].join('; ');
    const hint = spec.legs.every(isPeerLeg)
      ? 'The mirror starts when the hosts provide its legs'
      : 'The mirror starts when its disks are connected or their filesystems are mounted. ' +
        'If the legs have moved, run: dmio assemble NEW_PATH...';
    throw new ControlError('no-leg', `no leg is available: ${reasons}. ${hint}`);
  }
  return blocks;
}

/** Plans from the superblocks. A file or disk without a valid one of this mirror is logged and left out. */
async function planFromRecordedLegs(
  record: MirrorRecord,
  legs: OpenLegs,
  { environment: { log } }: DeviceContext,
): Promise<ProposedPlan> {
  const { name: device, mirrorUuid, mirror } = record;
  const blocks = requireOpenLegs(record, legs);
  const known = { mirrorUuid, record: mirror, device, onUnreadable: legs.onUnreadable };
  const plan = await planRecordedMirror(blocks, known).catch(async (error: unknown) => {
    throw (await explainLostSuperblocks(record, legs, error)) ?? error;
  });
  for (const { path, reason } of listExcludedInputs(plan))
    log.warn({ device, leg: path, reason }, 'ignoring a leg that does not belong to the mirror');
  return plan;
}

/**
 * Returns the refusal for a mirror whose disks are all there but have lost their superblocks, as when a
 * partitioning tool has moved the backup GPT to the end of each. Returns undefined after any other failure.
 */
async function explainLostSuperblocks(
  { name, spec, mirror, keys }: MirrorRecord,
  legs: OpenLegs,
  error: unknown,
): Promise<ControlError | undefined> {
  if (!(error instanceof ControlError) || error.code !== 'bad-leg') return undefined;
  const probe = (path: string) => probeLeg(legs, path).catch(ignore(isOperationalError));
  const inSync = mirror.legs.flatMap(({ path, state }) => (state === 'in-sync' ? [path] : []));
  const [source] = inSync;
  const content = source === undefined ? undefined : await probe(source);
  if (source === undefined || content?.id === undefined) return undefined;
  // The command overwrites these disks, so each must be a copy of the source. Not every disk has a key.
  const present: string[] = [];
  for (const path of legs.openPaths) {
    const isOtherDisk = legs.keys.get(path) !== (keys[path] ?? '');
    if (!isOtherDisk && (await probe(path))?.id === content.id) present.push(path);
  }
  if (inSync.some((path) => !present.includes(path))) return undefined;
  if ((await findLegsWithMetadata(legs, present)).length > 0) return undefined;
  const sizeBytes = sectorsToBytes(getImageSectors(spec.sectors, mirror));
  const create = [
    'create',
    name,
    '--mirror',
    ...present,
    '--from',
    source,
    '--size',
    String(sizeBytes),
  ];
  const commands = [
    `dmio remove ${shellQuote(name)}`,
    content.extent && formatGptRelocation(content.extent, shellQuote(source), sizeBytes),
    `dmio ${create.map(shellQuote).join(' ')} --force`,
  ];
  const advice = advise(
    `${error.message}. Another program, such as parted, has overwritten the superblocks. A new mirror ` +
      'can keep the content of one leg, but overwrites the other legs, and has no snapshots and default options',
    `To keep ${source}`,
    commands.filter((command) => command !== undefined).join(' && '),
  );
  return new ControlError(error.code, formatAdvice(advice), {
    code: 'all-legs-modified',
    legs: inSync,
    advice,
  });
}

/**
 * Plans the start of a read-only mirror of plain images from the mirror state file. Only its key
 * identifies such a leg, so another file or disk at the same path counts as missing.
 * @throws ControlError with code `no-leg` if no in-sync leg is available; with code `io` if the
 *   state file cannot be read
 */
async function planFromRecord(
  record: MirrorRecord,
  legs: OpenLegs,
  context: DeviceContext,
): Promise<ProposedPlan> {
  const superblock = context.store.stateFiles.read(record.mirrorUuid ?? '') ?? null;
  if (superblock === null) {
    throw new ControlError(
      'io',
      `the mirror state file ${record.mirrorUuid}, which records which legs are in sync, is missing. To recreate the ` +
        `mirror, list the most up-to-date leg first, and run: dmio remove ${shellQuote(record.name)} && dmio create ${shellQuote(record.name)} --read-only --mirror LEG...`,
    );
  }
  for (const [path, key] of legs.keys) {
    if (key !== '' && key !== (record.keys[path] ?? key))
      await legs.markMissing(
        path,
        `${path} is not the file or disk that was previously at this path`,
      );
  }
  return planFromStateFile(superblock, record.mirror, (path) => legs.isOpen(path));
}

/**
 * Plans the start of a mirror from the metadata of the legs that an operator has named, without the
 * verdicts of `planTrustedLegs`. Call this through `OpenLegs.readFromUsableLegs`.
 * @param force exclude a leg that does not belong to the mirror, instead of refusing that leg
 * @param limitsMemory refuse metadata that needs too much memory. By default, `force` lifts that limit.
 * @param record the mirror's device record, against which superblocks on the legs are checked, or null
 * @throws ControlError with code `no-leg`, `bad-leg` or `would-lose-data`
 */
export async function planNamedLegs(
  paths: readonly string[],
  legs: OpenLegs,
  {
    force,
    limitsMemory = !force,
    adopt,
  }: {
    readonly force: boolean;
    readonly adopt?: string | undefined;
    readonly limitsMemory?: boolean | undefined;
  },
  record: DeviceRecord | null,
): Promise<ProposedPlan> {
  const blocks = legs.getBlockDevices(paths);
  if (blocks.size === 0) {
    const reasons = [...legs.missing.values()].join('; ');
    throw new ControlError('no-leg', `no usable leg was found: ${reasons}`);
  }
  const { mirrorUuid = null, mirror = null } = record ?? {};
  const known = {
    mirrorUuid,
    record: mirror,
    limitsMemory,
    isAdoption: adopt !== undefined,
    searchesFormerEnds: true,
    onUnreadable: legs.onUnreadable,
  };
  const plan = await planWritableMirror(blocks, known).catch(async (error: unknown) => {
    if (!(error instanceof ControlError) || error.code !== 'bad-leg') throw error;
    const message = error.message + (await describeRemovedLegs(blocks));
    throw new ControlError(error.code, message, error.refusal);
  });
  const [foreign] = listExcludedInputs(plan);
  if (foreign === undefined || force) return plan;
  throw new ControlError(
    'would-lose-data',
    `cannot use leg ${foreign.path}: ${foreign.reason}${await describeRemovedLegs(blocks)}. To assemble without it, use --force`,
  );
}

/**
 * Returns a sentence to append to an error for each leg that was removed from its mirror. Such a
 * leg would otherwise be reported only as having no superblock, as if it were damaged or blank.
 */
async function describeRemovedLegs(blocks: ReadonlyMap<string, BlockDevice>): Promise<string> {
  const sentences = [...blocks].map(async ([path, device]) => {
    const removed = await readRemovedSuperblock(device);
    return removed === null ? '' : `. ${path} was removed from mirror ${removed.mirrorName}`;
  });
  return (await Promise.all(sentences)).join('');
}
