let lastOpenId = 0;

/**
 * Returns a number that uniquely identifies one opening of a file or NBD export within this
 * process. Descriptor numbers cannot serve this purpose, because the kernel reuses them.
 */
export function nextOpenId(): number {
  lastOpenId += 1;
  return lastOpenId;
}
