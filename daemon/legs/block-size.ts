/**
 * Keeps the logical block size (sector size) of a mirror constant, whatever legs the mirror has.
 *
 * A partition table counts in logical blocks. If a disk with 512-byte blocks were mirrored to one
 * with 4096-byte blocks ("4Kn") and the mirror presented the larger size, every partition would move
 * to eight times its offset. The size is therefore chosen once and stored in the superblock and the
 * device record. A local leg with larger blocks is accessed through the page cache, which accepts
 * any size. Any other leg with larger blocks is refused.
 */
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import { FileDevice } from '../host/files/file-device.ts';
import type { OpenLegs } from './open-legs.ts';

/**
 * Reopens each open local leg whose blocks are larger than `legs.blockBytes` through the page cache.
 * This overrides `cache=none` with a warning, so that the option cannot keep a mirror from starting.
 * @throws ControlError with code `bad-leg` if a remote leg has larger blocks
 */
export async function adaptLegsToBlockSize(
  legs: OpenLegs,
  paths: readonly string[],
  log?: Log,
): Promise<void> {
  for (const leg of paths) {
    const legBytes = getBlockBytes(legs, leg);
    if (legBytes <= (legs.blockBytes ?? Infinity)) continue;
    if (!(legs.devices.get(leg) instanceof FileDevice)) {
      const command = `nbdkit --filter=blocksize nbd uri=URI minblock=${legBytes}`;
      throw blockSizeError(legs, leg, `To serve it with smaller blocks, run: ${command}`);
    }
    if (legs.requiresDirect(leg))
      log?.warn({ leg }, 'ignoring cache=none, because the leg has larger blocks than the mirror');
    await legs.reopenBuffered(leg);
  }
}

/** Returns the logical block size of a leg, or 0 if the leg is not open. */
export function getBlockBytes(legs: OpenLegs, path: string): number {
  return legs.getBlockDevice(path)?.limits.logicalBlockSize ?? 0;
}

/** Returns the error for a leg whose blocks are larger than `legs.blockBytes`. */
export function blockSizeError(legs: OpenLegs, path: string, remedy: string): ControlError {
  return new ControlError(
    'bad-leg',
    `leg ${path} has a logical block size of ${getBlockBytes(legs, path)} bytes, but the data ` +
      `needs ${legs.blockBytes ?? 0}. ${remedy}`,
  );
}
