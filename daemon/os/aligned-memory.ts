import type { AllocateBytes } from '../../core/base/ports.ts';
import { systemCalls } from './syscalls.ts';

const PAGE_BYTES = 4096;

/** Zeroed memory that begins at a page and goes when nobody holds it. */
export const allocateAligned: AllocateBytes = (lengthBytes) => {
  // So long a buffer is not in V8's heap: it stays where it is.
  const bytes = new Uint8Array(lengthBytes + PAGE_BYTES);
  const begin = PAGE_BYTES - systemCalls().offsetInPage(bytes);
  return bytes.subarray(begin, begin + lengthBytes);
};
