/**
 * Implements the `core` metadata mode, in which the write-intent bitmap exists only in memory and
 * the legs contain only data. The mirror state file is then the only record of the leg states.
 *
 * The `disk` and `external` modes work in the same way, and add a persistent bitmap to the plans
 * that the functions in this file return.
 */
import { assert } from '../../../core/base/assert.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { eraseLegMetadata } from '../../legs/metadata.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { relocateLegs } from '../../legs/relocate.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { MirrorSpec } from '../../table/spec.ts';
import { planFromLegStates, planFromStateFile, planNewMirror } from '../assemble/plan.ts';
import { dryRunTable } from '../assemble/start-runtime.ts';
import type { DeviceContext } from '../context.ts';
import { getExtendableFile } from '../create/reserve-metadata.ts';
import { reserveStore, subtractStore } from '../create/reserve-store.ts';
import { checkNewMirror } from '../create/check-content.ts';
import {
  buildMirrorSpec,
  chooseDeviceSectors,
  getMirrorTable,
  listSpecPaths,
} from '../create/spec.ts';
import type { Device } from '../device.ts';
import {
  hasResumeStep,
  legsMayDifferError,
  switchTable,
  withFrozenMirror,
} from '../reconfigure/reload.ts';
import type { MetadataMode, Creation, MirrorRecord, PreparedMirror } from './mode.ts';
import { getStateFileDir, openStateFile } from './state-file.ts';

export const CORE_MODE: MetadataMode = {
  create: (creation) => createOnDataLegs(creation, chooseSpec(creation)),
  load: planFromRecord,
  grow: growFromLegStates,
};

/**
 * Returns the request's table, or else the spec of a mirror that is as large as the request says or
 * the legs allow.
 * @throws ControlError with code `bad-leg` or `bad-argument` if the size does not fit
 */
export function chooseSpec({ request, metadata, legs }: Creation): MirrorSpec {
  const table = getMirrorTable(request);
  if (table !== undefined) return table;
  const fixed = [...legs.getBlockDevices(listSpecPaths(request))].filter(
    ([path]) => request.sizeBytes === undefined && getExtendableFile(legs, path) === undefined,
  );
  const limits = fixed.map(([, { sectors }]) => subtractStore(request, sectors));
  return buildMirrorSpec(
    request,
    metadata,
    Math.min(chooseDeviceSectors(request, legs), ...limits),
  );
}

/**
 * Checks the legs of a new mirror, takes them over, and erases the metadata of any other mirror.
 * @throws ControlError as `MetadataMode.create`
 */
export async function createOnDataLegs(
  creation: Creation,
  origin: MirrorSpec,
): Promise<PreparedMirror> {
  const { request, legs, marked, undoLog, context } = creation;
  await checkNewMirror(creation, origin);
  const spec = await reserveStore(creation, origin);
  const areEqual = request.assumeClean || areAllCreated(creation);
  const plan = planNewMirror(request.name, spec, areEqual, request.writeMostly);
  await legs.takeOver();
  // Erase another mirror's metadata only after a dry run has shown that the table is valid.
  if (marked.length > 0) dryRunTable({ definition: { ...request, spec }, legs, plan }, context);
  await undoLog.saveSuperblocks(marked);
  await eraseLegMetadata(marked);
  return { spec, plan };
}

/** Returns true if this command created all legs, so that they contain only zeros. */
export function areAllCreated({ request, legs }: Creation): boolean {
  return listSpecPaths(request).every((path) => legs.created.includes(path));
}

/**
 * Plans the start of a recorded mirror from the mirror state file. The plan has no bitmap.
 * @throws ControlError with code `no-leg` if no in-sync leg is available; with code `io` if the
 *   state file cannot be read
 */
export async function planFromRecord(
  record: MirrorRecord,
  legs: OpenLegs,
  context: DeviceContext,
): Promise<MirrorPlan> {
  const superblock = getStateFileDir(record.spec, context)?.read(record.setUuid ?? '') ?? null;
  if (superblock === null) {
    throw new ControlError(
      'io',
      `the mirror state file ${record.setUuid}, which records which legs are in sync, is missing. To recreate the ` +
        `mirror, run dmio remove ${shellQuote(record.name)} and then dmio create --force with the most up-to-date leg first`,
    );
  }
  const found = await relocateLegs(record, record.mirror, legs, context.environment.log);
  return planFromStateFile(superblock, found, (path) => legs.isOpen(path), legs.externallyWritten);
}

/**
 * Replaces a running mirror with a larger one on the same legs. The new mirror has a new UUID and
 * therefore its own state file. The device record names both the size and the UUID, so after a
 * crash the daemon finds either the old mirror or the new one.
 *
 * The added space must be identical on all legs. That is already true if the space is a hole in
 * every leg file. Otherwise all legs but the first get a full resync, as in the kernel's dm-mirror.
 * @param addBitmap adds the mode's persistent bitmap to the plan of the new mirror
 * @throws ControlError as `MetadataMode.grow`. The old mirror then keeps running.
 */
export async function growFromLegStates(
  device: Device,
  spec: MirrorSpec,
  context: DeviceContext,
  addBitmap = (plan: MirrorPlan): MirrorPlan | Promise<MirrorPlan> => plan,
): Promise<void> {
  const { name, currentLegs: legs, definition: old } = device;
  const holes = spec.legs.map(async ({ path, startSector }) => {
    const file = legs.devices.get(path);
    return (
      file instanceof FileDevice &&
      file.isHole(startSector + old.spec.sectors, startSector + spec.sectors)
    );
  });
  const isZeroed = (await Promise.all(holes)).every(Boolean);
  await withFrozenMirror(device, async ({ record, eventNr }) => {
    assert(record !== null, 'a frozen mirror has no leg states');
    // An in-sync leg can have unreadable regions, and must then not become the only source.
    const [source] = (await device.runner.call('status', null)).legs;
    const isSourceComplete = isZeroed || source?.outOfSyncBytes === 0;
    if (!isSourceComplete || record.legs.some(({ state }) => state !== 'in-sync'))
      throw legsMayDifferError(name);
    const states = record.legs.map((leg, i): LegRecord => {
      return isZeroed ? leg : { ...leg, hasVote: false, state: i === 0 ? 'in-sync' : 'resyncing' };
    });
    // Drop an unfinished scrub, because its position refers to the old size. The sequence number is
    // 2 because 1 marks a newly created mirror.
    const scrub = record.scrub?.isDone === true ? record.scrub : null;
    const next = { ...record, generation: record.generation + 1, legs: states, scrub };
    const plan = await addBitmap(planFromLegStates(name, spec, next, 2));
    const definition = { ...old, spec, setUuid: plan.assembly.authoritative.mirrorUuid };
    let unused = { file: legs.stateFile, uuid: old.setUuid };
    legs.stateFile = await openStateFile(spec, plan, true, context);
    try {
      await switchTable(device, { definition, legs, plan, eventNr });
    } catch (error) {
      [legs.stateFile, unused] = [unused.file, { file: legs.stateFile, uuid: definition.setUuid }];
      throw error;
    } finally {
      await unused.file?.close();
      // Keep the file while the device record may still refer to it. Ignore a failed deletion,
      // because the daemon removes unreferenced files from its state directory at startup.
      if (!hasResumeStep(device))
        await getStateFileDir(spec, context)
          ?.remove(unused.uuid)
          .catch(() => undefined);
    }
  });
}
