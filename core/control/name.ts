import { encodeUtf8 } from '../base/utf8.ts';

/** DM_NAME_LEN is 128 with its final NUL (dm-ioctl.h). */
const MAX_NAME_BYTES = 127;

/**
 * What is wrong with a device name, or undefined. A name is also an NBD export name, a file name in
 * the state directory and a word on a command line, so it must be harmless as each of them.
 */
export function validateDeviceName(name: string): string | undefined {
  if (name === '') return 'a device name must not be empty';
  const quoted = JSON.stringify(name);
  if (name.includes('/')) return `device name ${quoted}: a name must not contain "/"`;
  if (name.startsWith('-')) return `device name ${quoted}: a name must not begin with "-"`;
  if (name === '.' || name === '..') return `device name ${quoted}: a name must not be "." or ".."`;
  if (/[\u0000-\u001f\u007f-\u009f\u2028\u2029]/.test(name)) {
    return `device name ${quoted}: a name must not contain control characters`;
  }
  const bytes = encodeUtf8(name)?.length;
  if (bytes === undefined) return 'a device name must be well-formed Unicode';
  if (bytes > MAX_NAME_BYTES) {
    return `device name is too long: ${bytes} bytes (maximum ${MAX_NAME_BYTES})`;
  }
  return undefined;
}
