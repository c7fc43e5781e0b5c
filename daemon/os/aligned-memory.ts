// Allocates page-aligned buffers, as O_DIRECT requires.

import type { AllocateBytes } from '../../core/base/ports.ts';
import { systemCalls } from './syscalls.ts';

const PAGE_BYTES = 4096;

/**
 * Returns a zeroed, page-aligned buffer of `lengthBytes`. The buffer is garbage-collected normally.
 */
export const allocateAligned: AllocateBytes = (lengthBytes) => {
  // V8 stores a buffer of this size outside its heap, so the address never changes.
  const bytes = new Uint8Array(lengthBytes + PAGE_BYTES);
  const begin = PAGE_BYTES - systemCalls().offsetInPage(bytes);
  return bytes.subarray(begin, begin + lengthBytes);
};
