// Makes leg files private, because they hold all data and snapshots of their device.
import { ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import { ControlError } from '../../core/control/error.ts';
import { makeFilePrivate } from '../host/files/private-file.ts';
import type { OpenLegs } from './open-legs.ts';
import { getExtendableFile } from './reserve-metadata.ts';

/**
 * Makes a file that is about to be overwritten as private as one that dmiod creates. Call this once the
 * leg has been accepted, and before anything is written to it. Disks and exports are left alone.
 * @throws ControlError with code `bad-leg` if other users could still read the file
 */
export async function requirePrivateLeg(legs: OpenLegs, path: string): Promise<void> {
  // On an NFS export that squashes root, even a file that root has just created has another owner.
  const takesOwnership = !legs.created.includes(path);
  const file = getExtendableFile(legs, path);
  if (file === undefined || (await file.runCall((fd) => makeFilePrivate(fd, takesOwnership))))
    return;
  throw new ControlError(
    'bad-leg',
    `other users could read leg ${path}, and dmiod cannot change its owner or mode. Move it into a ` +
      'directory that they cannot enter, or mount its filesystem with umask=077',
  );
}

/**
 * Removes the access of the group and of others from files that a writable device already uses. A file
 * keeps its owner, who already has its data, and a failure must not keep that data from being served.
 */
export async function restrictLegFiles(legs: OpenLegs, paths = legs.openPaths): Promise<void> {
  for (const path of legs.isReadOnly ? [] : paths) {
    await getExtendableFile(legs, path)
      ?.runCall((fd) => makeFilePrivate(fd, false))
      .catch(ignore(isOperationalError));
  }
}
