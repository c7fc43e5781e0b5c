// Validates the names of the block devices that the dmiod daemon serves.

import { encodeUtf8 } from '../base/utf8.ts';
import { hasControlChars } from '../base/control-chars.ts';

/** The kernel's DM_NAME_LEN is 128, including the terminating NUL (dm-ioctl.h). */
const MAX_NAME_BYTES = 127;

/**
 * Returns an error message if the device name is invalid, and otherwise undefined. The name is also
 * used as an NBD export name, as a file name in the daemon's state directory, and as a command-line
 * argument, so the name must be safe in all three roles.
 */
export function validateDeviceName(name: string): string | undefined {
  if (name === '') return 'a device name must not be empty';
  const quoted = JSON.stringify(name);
  if (name.includes('/')) return `device name ${quoted}: a name must not contain "/"`;
  if (name.includes('@')) {
    return `device name ${quoted}: a name must not contain "@", which is reserved for snapshots`;
  }
  if (name.startsWith('-')) return `device name ${quoted}: a name must not begin with "-"`;
  if (name === '.' || name === '..') return `device name ${quoted}: a name must not be "." or ".."`;
  if (hasControlChars(name)) {
    return `device name ${quoted}: a name must not contain control characters`;
  }
  const bytes = encodeUtf8(name)?.length;
  if (bytes === undefined) return 'a device name must be well-formed Unicode';
  if (bytes > MAX_NAME_BYTES) {
    return `device name is too long: ${bytes} bytes (maximum ${MAX_NAME_BYTES})`;
  }
  return undefined;
}

/** Splits `DEVICE@SNAPSHOT` into its parts. `snapshot` is null if the text has no `@`. */
export function splitSnapshotName(text: string): { device: string; snapshot: string | null } {
  const at = text.indexOf('@');
  if (at < 0) return { device: text, snapshot: null };
  return { device: text.slice(0, at), snapshot: text.slice(at + 1) };
}
