// Tests the allocation of I/O buffers that are passed to the kernel.
import { existsSync, readFileSync } from 'node:fs';

import { allocateAligned } from '../../../daemon/host/os/aligned-memory.ts';
import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { getBufferAddress, mapAnonymous, unmap } from '../../../daemon/host/data-path/syscall.ts';

const calls = systemCalls();

it.each([512, 4096, 65_536, 2 ** 19, 2 ** 26])(
  'allocates %i bytes page-aligned and zeroed',
  (length) => {
    const bytes = allocateAligned(length);
    expect(bytes).toHaveLength(length);
    expect(calls.offsetInPage(bytes, 4096)).toBe(0);
    expect(Buffer.compare(bytes, new Uint8Array(length))).toBe(0);
  },
);

/**
 * Returns the two-letter VmFlags (see proc(5)) of the mapping that contains `address`, or an empty
 * array if there is no such mapping. The flag `dc` means "do not copy on fork".
 */
function readVmFlags(address: number): readonly string[] {
  for (const mapping of readFileSync('/proc/self/smaps', 'utf8').split(/^(?=[0-9a-f]+-)/m)) {
    const [begin = 0, end = 0] = (mapping.split(' ', 1)[0] ?? '')
      .split('-')
      .map((n) => parseInt(n, 16));
    if (begin <= address && address < end)
      return /^VmFlags: (.*)$/m.exec(mapping)?.[1]?.split(' ') ?? [];
  }
  return [];
}

it('excludes request memory from child processes (MADV_DONTFORK)', () => {
  const memory = mapAnonymous(2 ** 20);
  expect(readVmFlags(memory.address)).toContain('dc');
  unmap(memory);
});

it('places bulk buffers side by side in memory that may use huge pages', () => {
  const buffers = Array.from({ length: 5 }, () => allocateAligned(2 ** 19, 'bulk'));
  const addresses = buffers.map(getBufferAddress);
  const hugePageOffsets = addresses.map((address) => (address % 2 ** 21) / 2 ** 19);
  expect(hugePageOffsets).toEqual([0, 1, 2, 3, 0]);
  expect(new Set(addresses).size).toBe(buffers.length);
  const hasHugePages = existsSync('/sys/kernel/mm/transparent_hugepage');
  for (const address of addresses) expect(readVmFlags(address).includes('hg')).toBe(hasHugePages);
});
