/**
 * Formats a 64-bit dev_t as `major:minor`, using the bit layout of glibc. For example, 2065n is
 * `8:17`.
 */
export function formatDeviceNumber(rdev: bigint): string {
  const major = ((rdev >> 8n) & 0xfffn) | ((rdev >> 32n) & 0xfffff000n);
  const minor = (rdev & 0xffn) | ((rdev >> 12n) & 0xffffff00n);
  return `${major}:${minor}`;
}
