// A write of a mirror that keeps checksums allocates nothing for them.
import { summableMemory } from '../../core/base/nh.ts';
import { BioVec } from '../../core/block/bio.ts';
import { BLOCK_BYTES } from '../../core/mirror/checksums/block-checksum.ts';
import { PayloadSums } from '../../core/mirror/checksums/payload.ts';
import { SumTable } from '../../core/mirror/checksums/table.ts';
import { CLEAN_BYTES, garbagePerStep } from '../support/util/allocations.ts';

it('the sum of a block costs no garbage', () => {
  const arena = summableMemory(256 * BLOCK_BYTES);
  for (let i = 0; i < arena.length; i += 1) arena[i] = i * 7 + 1;
  const vec = new BioVec(arena, 0, BLOCK_BYTES);
  const vecs = [vec];
  const sums = new PayloadSums();
  const table = new SumTable(64);
  let n = 0;
  const bytes = garbagePerStep(() => {
    n = (n + 1) % 256;
    vec.offset = n * BLOCK_BYTES;
    sums.begin(vecs);
    table.put(n * 32, sums.sumAt(0, n));
  });
  expect(bytes).toBeLessThan(CLEAN_BYTES);
});
