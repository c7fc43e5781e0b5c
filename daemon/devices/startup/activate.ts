/**
 * Starts devices. Every start has three steps: open the legs, plan the leg states of a mirror
 * (daemon/devices/start-plan/), and call `activateDevice`. `startRecordedDevice` takes these steps for a device that is
 * recorded in the state directory, daemon/devices/create/create.ts for a new device, and assemble.ts for `dmio
 * assemble`. A failed start exports nothing.
 */
import { fallBackOn, ignore } from '../../../core/base/expected-errors.ts';
import { stackLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { assert } from '../../../core/base/assert.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import type { EventData } from '../../../core/control/events.ts';
import { resolveOptions } from '../../../core/control/options.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { reprobeLegs } from '../../nbd/attach/udev.ts';
import { takenOverError } from '../../host/files/open-error.ts';
import { adaptLegsToBlockSize } from '../../legs/block-size.ts';
import { findDisk } from '../../legs/find-disk.ts';
import { restoreInactiveStamps } from '../../legs/inspect/write-stamps.ts';
import { checkNoDuplicateLegs } from '../../legs/names.ts';
import { OpenLegs } from '../../legs/open-legs.ts';
import { restrictLegFiles } from '../../legs/private-legs.ts';
import { LegTimeouts } from '../../legs/timeouts.ts';
import { createWriter } from '../../legs/writer.ts';
import { describeError } from '../../host/os/system-error.ts';
import {
  getOptionCodes,
  isLeftOut,
  keepsExternalWrites,
  type MirrorPlan,
} from '../../engine/running-device/mirror-plan.ts';
import { survivesTakeover } from '../../engine/running-device/peer-loss.ts';
import type { BuildPlan } from '../../engine/running-device/runner.ts';
import { withLegs, type DeviceSpec } from '../../state/spec/spec.ts';
import {
  type DeviceRecord,
  checkLegStatesKnown,
  isManagedExternally,
  recordToDefinition,
  type DeviceDefinition,
  type DeviceRecordWriter,
} from '../../state/device-record.ts';
import { UNCONFIRMED_KEY, isUnconfirmedKey } from '../../state/leg-keys.ts';
import type { DeviceContext } from '../context.ts';
import { Device, type DeviceOptions } from '../device.ts';
import { StartError } from '../failed-device.ts';
import { loadRecordedMirror } from '../start-plan/load.ts';
import { applyPlanToLegs } from '../start-plan/plan.ts';
import { openStateFile } from '../start-plan/state-file.ts';
import { startLocalRuntime, startWorkerRuntime } from './start-runtime.ts';
import { adoptNewerLegs } from './newer-legs.ts';
import { checkNotOutdated } from './outdated-legs.ts';

/**
 * Says whether the starting device already has a record, and what happens if the record cannot be
 * written, for example on a full filesystem.
 *
 * - `new`: The device has no record yet. If the write fails, the start fails and any partial record
 *   is removed. In this mode, a mirror also gets a new state file.
 * - `required`: `dmio assemble` has changed something in the existing record, such as the path of a
 *   leg. If the write fails, the start fails.
 * - `optional`: The existing record is good enough to restart the device. If the write fails, the
 *   device starts with a warning.
 *
 * A mirror that is managed externally (`isManagedExternally`) starts in every mode.
 */
type PersistMode = 'new' | 'required' | 'optional';

/**
 * Opens the legs and starts a recorded device. A mirror can start with missing legs if an in-sync
 * leg is present, and a leg that exceeds its timeout counts as missing. Legs that another program
 * has modified since the device stopped are left out. On failure, the legs are closed again.
 * @throws ControlError if the device cannot start. Once the legs have been opened, the error is a
 *   StartError, which also lists the missing legs.
 */
export async function startRecordedDevice(
  stored: DeviceRecord,
  context: DeviceContext,
): Promise<Device> {
  const { takenOver, readOnly } = stored;
  if (takenOver !== undefined) {
    const reason = takenOver.detail ?? 'that host has written its superblock to the leg';
    throw new ControlError('taken-over', `leg ${takenOverError(takenOver.leg, reason).message}`);
  }
  checkLegStatesKnown(stored);
  const timeouts = new LegTimeouts(stored.options.legTimeout);
  const record = await adoptNewerLegs(stored, context.environment.loop, timeouts);
  const { mirror } = record;
  if (record !== stored) {
    context.environment.log.warn(
      { device: record.name, legs: record.spec.legs.join(' ') },
      'the device record is older than the superblocks; using the legs that they list',
    );
  }
  const { spec, paths, inactiveLegs, displaced } = await locateLegs(
    record,
    context.environment.loop,
  );
  const isMirror = spec.kind === 'mirror' && mirror !== null;
  if (isMirror) await checkNoDuplicateLegs(await timeouts.filterResponsive(paths));
  const legs = await OpenLegs.open(paths, {
    ...context.environment,
    device: record.name,
    readOnly,
    purpose: isMirror
      ? {
          kind: 'restart',
          inactiveLegs,
          survivesTakeover: survivesTakeover(record.options.onPeerLoss ?? 'continue', mirror.legs),
        }
      : { kind: 'require-all' },
    timeouts,
    cache: record.options.cache ?? [],
    blockBytes: record.blockBytes,
    writer: createWriter(record.writer),
  });
  for (const path of displaced)
    await legs.markMissing(path, `${path} is now the name of another disk`);
  try {
    const plan = isMirror
      ? await legs.readFromUsableLegs(() =>
          loadRecordedMirror({ ...record, spec, mirror }, legs, context),
        )
      : null;
    // A read-only mirror cannot store a changed option in its superblocks, so the record overrides them.
    const options = resolveOptions(
      record.options,
      getOptionCodes(plan),
      readOnly ? record.options : {},
    );
    const definition = { ...recordToDefinition(record), options };
    return await activateDevice(
      { definition, legs, plan, record, persistMode: 'optional' },
      context,
    );
  } catch (error) {
    await legs.rollBack();
    throw new StartError(error, legs.missing);
  }
}

/** A device whose legs are open and, for a mirror, whose leg states have been decided. */
interface Activation extends BuildPlan {
  readonly definition: DeviceDefinition;
  readonly persistMode: PersistMode;
  readonly record?: DeviceRecord | null;
  /** Missing legs that an operator has named, and that may therefore be re-added automatically. */
  readonly confirmedLegs?: readonly string[];
  /** A disconnected forwarder, whose export and clients the device inherits. */
  readonly predecessor?: Device | undefined;
}

/**
 * Builds a device from the open legs, durably saves the record, and exports and starts the device.
 * On failure, the caller must close the legs.
 *
 * For a mirror, also opens or creates the mirror state file, reports the legs that start inactive,
 * and schedules their automatic re-add.
 * @throws ControlError with code `exists` if another device has the same mirror UUID; with code
 *   `io` if the record cannot be written and `persistMode` is not `optional`
 */
export async function activateDevice(
  activation: Activation,
  context: DeviceContext,
): Promise<Device> {
  const { legs, plan, persistMode } = activation;
  const {
    store,
    environment: { log },
  } = context;
  const { name, mirrorUuid } = activation.definition;

  // 1. Make the open legs match the plan, and open the mirror state file.
  if (mirrorUuid !== null) context.daemon.checkMirrorUnclaimed(mirrorUuid, name);
  if (plan !== null) await prepareMirrorLegs(activation, plan, context);
  else if (!legs.isReadOnly) legs.checkUnowned();
  const definition = completeDefinition(activation);
  legs.blockBytes = definition.blockBytes;
  if (plan !== null)
    await adaptLegsToBlockSize(
      legs,
      plan.legs.map(({ path }) => path),
      log,
    );
  await legs.allowWrites();
  await restrictLegFiles(legs);

  const { predecessor } = activation;
  if (predecessor !== undefined) {
    const recordWriter = await replaceForwarder(predecessor, { definition, legs, plan }, context);
    const { exported, runner } = predecessor;
    return startDevice({ definition, exported, runner, legs, recordWriter }, plan, context);
  }

  // 2. Build the device in the thread that will perform the I/O. Nothing runs yet.
  const startRuntime = context.engine === 'uring' ? startWorkerRuntime : startLocalRuntime;
  const { exported, runner } = await startRuntime({ definition, legs, plan }, context);

  // 3. Make the device record durable before clients can use the device.
  const pendingStamps = keepEvidenceOfExternalWrites(activation, context);
  const recordWriter = store.createWriter(definition, plan?.legs ?? [], legs);
  if (persistMode === 'new' && plan !== null && !isManagedExternally(definition))
    assert(legs.stateFile !== null, 'a new mirror has no state file (state/README.md, rule 4)');
  try {
    await (persistMode === 'optional' ? recordWriter.save() : recordWriter.commit());
  } catch (error) {
    if (persistMode === 'new') await recordWriter.rollBack().catch(ignore(isControlError));
    await runner.drainAndStop();
    await runner.waitUntilIdle();
    throw error;
  }

  if (persistMode === 'new') await reprobeLegs(legs.devices.values());

  // 4. Export and start the device.
  context.exports.add(exported);
  const device = startDevice({ definition, exported, runner, legs, recordWriter }, plan, context);
  if (pendingStamps.length > 0) void forgetStampsOnceLoaded(device, pendingStamps);
  return device;
}

/**
 * Replaces the record of a forwarder, and then builds the mirror under its export. A failure restores
 * the record. If that fails too, the next daemon starts the mirror, whose legs this host has claimed.
 */
async function replaceForwarder(
  predecessor: Device,
  next: BuildPlan & { readonly definition: DeviceDefinition },
  { store }: DeviceContext,
): Promise<DeviceRecordWriter> {
  const recordWriter = store.createWriter(next.definition, next.plan?.legs ?? [], next.legs);
  const takeOver = async (): Promise<void> => {
    await recordWriter.commit();
    await predecessor.runner.replace(next);
  };
  await predecessor.recordWriter.handOver(takeOver);
  return recordWriter;
}

/** Starts a built device and the management of its legs, and reports the legs that start inactive. */
function startDevice(
  options: DeviceOptions,
  plan: MirrorPlan | null,
  context: DeviceContext,
): Device {
  const {
    runner,
    definition: { name },
  } = options;
  // Capture the leg states first, because the mirror reports any later failure as an event of its
  // own. The call fails if the device has already stopped.
  const initialStatus = runner.call('status', null).catch(fallBackOn(isControlError, null));
  runner.start();
  for (const { path: leg, hasUnreadableHead } of plan?.legs ?? [])
    if (hasUnreadableHead) runner.call('repair-leg-head', { leg }).catch(ignore(isControlError));
  const device = new Device(options, context);
  void initialStatus.then((status) => {
    for (const leg of status?.legs.filter(({ state }) => !isActiveState(state)) ?? []) {
      device.legManager.onInactiveAtStart(leg);
      context.onLegInactive(name, leg);
    }
  });
  return device;
}

/**
 * Keeps the stamps that show an external write in the device record, if that write invalidates the
 * snapshots. A crash before the snapshots are dropped then cannot hide the write from the next start.
 * Returns the paths of the legs whose stamps were kept.
 */
function keepEvidenceOfExternalWrites(
  { definition, legs, plan }: Activation,
  { store }: DeviceContext,
): readonly string[] {
  if (plan === null || plan.assembly.authoritative.originSectors === 0) return [];
  if (!keepsExternalWrites(plan)) return [];
  const stamps = Object.entries(store.get(definition.name)?.left ?? {});
  const kept = stamps.filter(([path]) => !legs.writeStamps.has(path));
  for (const [path, stamp] of kept) legs.setWriteStamp(path, stamp);
  return kept.map(([path]) => path);
}

/** Removes the stamps once the store has dealt with the write. After a failure, they simply remain. */
async function forgetStampsOnceLoaded(device: Device, paths: readonly string[]): Promise<void> {
  try {
    await device.runner.call('snapshot-wait', null);
    for (const path of paths) device.currentLegs.setWriteStamp(path, undefined);
    await device.recordWriter.save();
  } catch (error) {
    device.log.warn(
      { device: device.name, why: describeError(error) },
      'cannot update the device record',
    );
  }
}

/**
 * Closes the legs that the plan excludes, restores the keys and write stamps of the inactive legs,
 * and opens the mirror state file. If the device is new, a rollback of `legs` deletes that file.
 */
async function prepareMirrorLegs(
  { definition, legs, persistMode, record = null, confirmedLegs = [], predecessor }: Activation,
  plan: MirrorPlan,
  context: DeviceContext,
): Promise<void> {
  const { name, mirrorUuid } = definition;
  const isNew = persistMode === 'new';
  if (!legs.isReadOnly) await checkNotOutdated(plan);
  await applyPlanToLegs(legs, plan);
  restoreMissingLegKeys(legs, plan.legs, record);
  for (const path of confirmedLegs) legs.setKey(path, undefined);
  if (!isNew)
    restoreInactiveStamps(
      legs,
      plan.legs,
      (record ?? context.store.get(name))?.left,
      plan.approval.suspectLegs,
    );
  for (const event of listModifiedLegEvents(plan.legs)) context.publish(name, event);
  // The previous host has stopped the mirror, so a full filesystem must not prevent the start. The file
  // that was created ahead of a move then stays in use.
  const isInherited = predecessor !== undefined;
  if (isInherited)
    await context.store.stateFiles
      .create(plan.assembly.authoritative)
      .catch(ignore(isControlError));
  const isOptional = isManagedExternally({ ...definition, writer: legs.writer });
  await openStateFile(legs, plan, { isNew: isNew && !isInherited, isOptional }, context);
  if (isNew) legs.removeNewStateFile = async () => context.store.stateFiles.remove(mirrorUuid);
}

/**
 * Resets the key of each leg that the mirror's startup plan lists as missing, because a different
 * file or disk may have been opened at that path. The leg gets the key from the record, or becomes
 * unconfirmed if the record does not know the leg.
 */
function restoreMissingLegKeys(
  legs: OpenLegs,
  planned: readonly LegRecord[],
  record: Pick<DeviceRecord, 'mirror' | 'keys'> | null,
): void {
  for (const { path, uuid, state } of planned) {
    if (state !== 'missing') continue;
    const known = record?.mirror?.legs.find((leg) => leg.uuid === uuid);
    legs.setKey(path, known === undefined ? UNCONFIRMED_KEY : (record?.keys[known.path] ?? ''));
  }
}

function listModifiedLegEvents(legs: readonly LegRecord[]): readonly EventData[] {
  return legs.flatMap(({ path: leg, reason }) => {
    const hasIntactLeg = isLeftOut(reason);
    const isModified = hasIntactLeg || reason?.code === 'possibly-modified-externally';
    return isModified ? [{ kind: 'leg-modified', leg, hasIntactLeg } as const] : [];
  });
}

/**
 * Returns the definition with the following values filled in:
 *
 * - The size and the legs of a mirror, from the plan, because the metadata is authoritative.
 * - `blockBytes`, the logical block size for clients. The first that exists applies: the size in
 *   the definition, in the superblock, of the leg whose data is kept, or of the largest leg.
 * - `writer`, the ID and epoch number with which this host identifies itself to the NBD servers of
 *   remote legs. A host that takes over a mirror uses a higher epoch, and the servers then reject
 *   writes from the previous host.
 */
function completeDefinition({ definition, legs, plan }: Activation): DeviceDefinition {
  let { spec } = definition;
  if (plan !== null)
    spec = withLegs({ ...spec, sectors: plan.assembly.authoritative.dataSectors }, plan.legs);
  const open = legs.getBlockDevices(spec.legs);
  const { logicalBlockSize } = stackLimits([...open.values()].map(({ limits }) => limits));
  const blockBytes =
    definition.blockBytes ??
    plan?.assembly.authoritative.blockBytes ??
    legs.blockBytes ??
    logicalBlockSize;
  const { id, number, isEpochFixed } = legs.writer;
  return { ...definition, spec, blockBytes, writer: { id, number, isEpochFixed } };
}

interface LocatedLegs {
  /** The recorded spec, with the current paths of the legs. */
  readonly spec: DeviceSpec;
  /** The paths to open. Unconfirmed legs are omitted. */
  readonly paths: readonly string[];
  /** The current paths of the legs that are recorded as failed, missing or stale. */
  readonly inactiveLegs: readonly string[];
  /** The recorded paths of the absent legs whose names now belong to other mirrors' legs. */
  readonly displaced: readonly string[];
}

async function locateLegs(record: DeviceRecord, loop: Loop): Promise<LocatedLegs> {
  const legs = record.mirror?.legs ?? [];
  const isConfirmed = (path: string): boolean => !isUnconfirmedKey(record.keys[path]);
  const renamed = new Map<string, string | null>();
  for (const leg of legs.filter(({ path }) => !record.readOnly && isConfirmed(path)))
    renamed.set(leg.path, await findDisk(leg, loop, record.mirror?.seen?.run));
  const locate = (path: string): readonly string[] => {
    const current = renamed.get(path);
    return current === null ? [] : [current ?? path];
  };
  const located = record.spec.legs.flatMap(locate).map((path) => ({ path }));
  const paths = [...new Set(record.spec.legs.filter(isConfirmed).flatMap(locate))];
  return {
    spec: withLegs(record.spec, located),
    paths,
    inactiveLegs: legs.flatMap(({ path, state }) => (isActiveState(state) ? [] : locate(path))),
    displaced: [...renamed.keys()].filter(
      (path) => renamed.get(path) === null && !paths.includes(path),
    ),
  };
}
