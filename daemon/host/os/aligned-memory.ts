// Allocates aligned buffers, as O_DIRECT requires.

import type { AllocateBytes, CompareBytes } from '../../../core/base/ports.ts';
import { systemCalls } from './syscalls.ts';

/** O_DIRECT needs the alignment of the logical block size, whatever the kernel's page size is. */
const ALIGNMENT_BYTES = 4096;
const HUGE_PAGE_BYTES = 2 ** 21;
/** Smaller buffers would leave most of a huge page unused. */
const MIN_BULK_BYTES = 2 ** 18;

/** The part of the latest huge page that no buffer uses yet. */
let hugePageRest: Uint8Array = new Uint8Array(0);

/**
 * Returns a zeroed buffer of `lengthBytes`, aligned to 4 KiB. The buffer is garbage-collected normally.
 *
 * Bulk buffers share transparent huge pages, where the kernel allows that. O_DIRECT then gives the
 * disk one segment instead of one for every 4 KiB, which made reads from a virtio disk two to six
 * times as fast. A huge page is freed only together with all of its buffers.
 */
export const allocateAligned: AllocateBytes = (lengthBytes, use) => {
  if (use !== 'bulk' || lengthBytes < MIN_BULK_BYTES)
    return allocateAt(ALIGNMENT_BYTES, lengthBytes);
  if (hugePageRest.length < lengthBytes) {
    hugePageRest = allocateAt(
      HUGE_PAGE_BYTES,
      Math.ceil(lengthBytes / HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES,
    );
    systemCalls().adviseHugePages(hugePageRest);
  }
  const bytes = hugePageRest.subarray(0, lengthBytes);
  hugePageRest = hugePageRest.subarray(Math.ceil(lengthBytes / ALIGNMENT_BYTES) * ALIGNMENT_BYTES);
  return bytes;
};

const compareBytes: CompareBytes = (a, b) => Buffer.compare(a, b);

/** The memory functions that the daemon gives to its targets. */
export const NATIVE_MEMORY = { allocate: allocateAligned, compareBytes };

function allocateAt(alignment: number, lengthBytes: number): Uint8Array {
  // V8 stores a buffer of this size outside its heap, so the address never changes.
  const bytes = new Uint8Array(lengthBytes + alignment);
  const begin = alignment - systemCalls().offsetInPage(bytes, alignment);
  return bytes.subarray(begin, begin + lengthBytes);
}
