/**
 * Opens the mirror state file of a mirror that is about to start. The file stores which legs are in
 * sync. For a mirror with superblocks on the legs, the file is only an extra copy. In an external
 * metadata directory, the file also holds the bitmaps.
 */
import { sectorsToBytes } from '../../core/base/units.ts';
import { countRegions } from '../../core/mirror/format/describe.ts';
import { computeBitmapLayout } from '../../core/mirror/format/layout.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import { describeError } from '../os/system-error.ts';
import type { MirrorPlan } from '../runtime/mirror-plan.ts';
import { StateFileDir } from '../state/mirror-state-files.ts';
import { getCapabilities } from '../spec/metadata.ts';
import type { DeviceSpec } from '../spec/spec.ts';
import type { DeviceContext } from '../devices/context.ts';

/**
 * Returns the directory for a device's mirror state file: the external metadata directory if there
 * is one, and otherwise the default location in the daemon's state directory. Returns undefined if
 * there is neither.
 */
export function getStateFileDir(
  spec: DeviceSpec,
  { store }: DeviceContext,
): StateFileDir | undefined {
  const dir = getCapabilities(spec.metadata).stateDir;
  return dir === null ? store?.stateFiles.forSpec(spec) : new StateFileDir(dir);
}

/**
 * Opens the mirror state file as `legs.stateFile`, and creates it first if the mirror is new or the file
 * does not exist. Does nothing if there is no directory for the file. If the mirror is not new and has
 * superblocks on the legs, a file that cannot be written only sets `legs.stateFileError`.
 * @throws ControlError with code `io`
 */
export async function openStateFile(
  legs: OpenLegs,
  spec: DeviceSpec,
  { assembly: { authoritative }, hasMetadataOnLegs }: MirrorPlan,
  isNew: boolean,
  context: DeviceContext,
): Promise<void> {
  const { loop, log } = context.environment;
  const stateFiles = getStateFileDir(spec, context);
  if (stateFiles === undefined) return;
  const hasBitmap = getCapabilities(spec.metadata).stateDir !== null;
  const bitmapBytes = hasBitmap
    ? sectorsToBytes(computeBitmapLayout(countRegions(authoritative)).totalSectors)
    : 0;
  const { mirrorUuid } = authoritative;
  const isKnown = !isNew && stateFiles.read(mirrorUuid) !== null;
  try {
    if (!isKnown) await stateFiles.create(authoritative, bitmapBytes);
    legs.stateFile = await stateFiles.open(mirrorUuid, loop);
  } catch (error) {
    if (isNew || !hasMetadataOnLegs) throw error;
    log.warn(
      { set: authoritative.mirrorName, why: describeError(error) },
      'cannot open the mirror state file; starting without it',
    );
    legs.stateFileError = await stateFiles.diagnoseOpenFailure(mirrorUuid);
  }
}
