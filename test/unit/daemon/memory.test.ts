// The memory that the kernel reads into.
import { readFileSync } from 'node:fs';

import { allocateAligned } from '../../../daemon/os/aligned-memory.ts';
import { systemCalls } from '../../../daemon/os/syscalls.ts';
import { mapAnonymous, unmap } from '../../../daemon/uring/syscall.ts';

const calls = systemCalls();

it.each([512, 4096, 65_536, 2 ** 19, 2 ** 26])(
  '%i bytes begin at a page, and are zero',
  (length) => {
    const bytes = allocateAligned(length);
    expect(bytes).toHaveLength(length);
    expect(calls.offsetInPage(bytes)).toBe(0);
    expect(Buffer.compare(bytes, new Uint8Array(length))).toBe(0);
  },
);

/** The flags of the mapping that `address` is in, in the kernel's two letters. */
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

it('the memory of requests stays here when a process is started', () => {
  const memory = mapAnonymous(2 ** 20);
  expect(readVmFlags(memory.address)).toContain('dc');
  unmap(memory);
});
