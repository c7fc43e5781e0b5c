// Finds the attachments that a user has made by running nbd-client instead of `dmio attach`.
import { nbdPath, type NbdSysfs } from './nbd-sysfs.ts';

export interface ManualAttachment {
  readonly index: number;
  readonly name: string;
  readonly connections: number;
}

/**
 * The part of the NBD server that looks up the connections that a local process made through a Unix
 * socket. The result has one export name per connection.
 */
export interface ClientProcessLookup {
  listExportsForPid(pid: number): readonly string[];
}

/**
 * Finds manual attachments by matching the PID that connected each /dev/nbdN, according to sysfs,
 * against the peer PIDs of the server's Unix socket connections. Indexes for which `isManaged`
 * returns true are skipped. Attachments over TCP or through a proxy have no matching PID and are
 * not found.
 */
export function findManualAttachments(
  sysfs: NbdSysfs,
  server: ClientProcessLookup,
  isManaged: (index: number) => boolean,
): readonly ManualAttachment[] {
  const found: ManualAttachment[] = [];
  for (const index of sysfs.listIndexes()) {
    const pid = isManaged(index) ? null : sysfs.readPid(index);
    const names = pid === null ? [] : server.listExportsForPid(pid);
    const [name] = names;
    if (name !== undefined) found.push({ index, name, connections: names.length });
  }
  return found;
}

/**
 * Returns the error message for an attempt to attach or detach a manually attached device. A second
 * attachment would conflict with the existing one, and the daemon does not remove attachments that
 * it did not make.
 */
export function formatManualAttachment({ index, name }: ManualAttachment): string {
  const device = nbdPath(index);
  return `device ${name} was attached manually as ${device}. To detach it, run: nbd-client -d ${device}`;
}
