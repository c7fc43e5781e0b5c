/**
 * Opens the mirror state file of a mirror that is about to start. The file is a copy of the latest
 * superblock, and reveals legs that were rolled back.
 */
import type { OpenLegs } from '../../legs/open-legs.ts';
import { describeError } from '../../host/os/system-error.ts';
import type { MirrorPlan } from '../../engine/running-device/mirror-plan.ts';
import type { DeviceContext } from '../context.ts';

/**
 * Opens the mirror state file as `legs.stateFile`, and creates it first if the mirror is new or the file
 * does not exist. Unless the mirror is new, a file that cannot be written only sets `legs.stateFileError`.
 * @param isOptional true if the mirror is managed externally, and so can do without a new file too
 * @throws ControlError with code `io`
 */
export async function openStateFile(
  legs: OpenLegs,
  { assembly: { authoritative } }: MirrorPlan,
  { isNew, isOptional }: { readonly isNew: boolean; readonly isOptional: boolean },
  context: DeviceContext,
): Promise<void> {
  const { loop, log } = context.environment;
  const stateFiles = context.store.stateFiles;
  const { mirrorUuid } = authoritative;
  const isKnown = !isNew && stateFiles.read(mirrorUuid) !== null;
  try {
    // Creating the file would hang on a frozen filesystem.
    if (!isKnown && isOptional && !(await context.store.canRecord()))
      throw new Error('the state directory cannot be written');
    if (!isKnown) await stateFiles.create(authoritative);
    legs.stateFile = await stateFiles.open(mirrorUuid, loop);
  } catch (error) {
    if (isNew && !isOptional) throw error;
    log.warn(
      { set: authoritative.mirrorName, why: describeError(error) },
      'cannot open the mirror state file; starting without it',
    );
    legs.stateFileError = await stateFiles.diagnoseOpenFailure(mirrorUuid);
  }
}
