// Tests the transfer engine against an in-memory source and target, with interruptions at random
// points. A device consists of blocks of BLOCK_BYTES, and each block is filled with one byte.
import * as fc from 'fast-check';

import type { ByteRange } from '../../core/control/snapshots.ts';
import {
  advanceState,
  beginState,
  BLOCK_BYTES,
  UNKNOWN_STATE,
  type TransferSource,
  type TransferTarget,
} from '../../cli/local/transfer/plan.ts';
import { addRange, getEnd, intersect, subtract, unite } from '../../cli/local/transfer/ranges.ts';
import { transfer } from '../../cli/local/transfer/transfer.ts';
import { SEED } from '../support/long-run.ts';

const BLOCKS = 48;

function selectBlocks(isSelected: (block: number) => boolean): ByteRange[] {
  const ranges: ByteRange[] = [];
  for (let block = 0; block < BLOCKS; block += 1)
    if (isSelected(block)) addRange(ranges, block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES);
  return ranges;
}

/** A snapshot, with the blocks that were written since the previous one. */
interface Version {
  readonly id: string;
  readonly content: Buffer;
  readonly written: readonly number[];
}

const listNonzero = (content: Buffer, ranges: readonly ByteRange[]): Promise<ByteRange[]> =>
  Promise.resolve(
    intersect(
      selectBlocks((block) => content[block * BLOCK_BYTES] !== 0),
      ranges,
    ),
  );

/** Returns the last of `versions` as a source, whose reads fail after `maxReads`, and in the blocks `bad`. */
function createSource(
  versions: readonly Version[],
  maxReads = Infinity,
  bad: readonly number[] = [],
): TransferSource {
  const { id, content } = versions.at(-1) as Version;
  const history = versions.map((version) => version.id);
  let reads = 0;
  return {
    checkpoint: { id, name: id, label: '', timeMs: 0 },
    sizeBytes: content.length,
    history,
    listChanges: (sinceId, range) => {
      const written = versions.slice(history.indexOf(sinceId) + 1).flatMap((v) => v.written);
      return Promise.resolve(
        intersect(
          selectBlocks((block) => written.includes(block)),
          [range],
        ),
      );
    },
    listData: (ranges) => listNonzero(content, ranges),
    read: (buffer, offset) => {
      reads += 1;
      // Later reads succeed again, so that the target receives fragments beyond the saved progress.
      if (reads === maxReads + 1) return Promise.reject(new Error('interrupted'));
      content.copy(buffer, 0, offset);
      const whole = { offsetBytes: offset, lengthBytes: buffer.length };
      const unreadable = intersect(
        selectBlocks((block) => bad.includes(block)),
        [whole],
      );
      for (const range of unreadable)
        buffer.fill(0xee, range.offsetBytes - offset, getEnd(range) - offset);
      return Promise.resolve(unreadable);
    },
  };
}

class MemoryTarget implements TransferTarget {
  state = UNKNOWN_STATE;
  readonly content = Buffer.alloc(BLOCKS * BLOCK_BYTES);
  listData = (ranges: readonly ByteRange[]) => listNonzero(this.content, ranges);
  read = (buffer: Uint8Array, at: number) =>
    Promise.resolve(this.content.copy(buffer, 0, at)).then(() => []);
  write = (buffer: Uint8Array, at: number) => {
    this.content.set(buffer, at);
    return Promise.resolve();
  };
  zero = (range: ByteRange) =>
    Promise.resolve(void this.content.fill(0, range.offsetBytes, getEnd(range)));
  saveState = (state: TransferTarget['state']) => Promise.resolve(void (this.state = state));
}

fc.configureGlobal({ seed: SEED });
const blocks = fc.array(fc.nat(BLOCKS - 1), { maxLength: 20 });

it('computes unions, differences and intersections of ranges', async () => {
  await fc.assert(
    fc.property(blocks, blocks, (a, b) => {
      const [x, y] = [selectBlocks((i) => a.includes(i)), selectBlocks((i) => b.includes(i))];
      expect(unite(x, y)).toEqual(selectBlocks((i) => a.includes(i) || b.includes(i)));
      expect(subtract(x, y)).toEqual(selectBlocks((i) => a.includes(i) && !b.includes(i)));
      expect(intersect(x, y)).toEqual(selectBlocks((i) => a.includes(i) && b.includes(i)));
    }),
  );
});

it('produces an exact copy after interruptions and skipped blocks, even if the source loses its latest history', async () => {
  const round = fc.record({
    lostVersions: fc.constantFrom(0, 0, 1, 2),
    written: blocks,
    bad: fc.oneof(fc.constant([]), blocks),
    byte: fc.nat(3),
    maxReads: fc.constantFrom(0, 1, 3, Infinity),
  });
  await fc.assert(
    fc.property(fc.array(round, { minLength: 4, maxLength: 10 }), async (rounds) => {
      const target = new MemoryTarget();
      const versions: Version[] = [];
      for (const [i, { lostVersions, written, bad, byte, maxReads }] of rounds.entries()) {
        versions.length = Math.max(0, versions.length - lostVersions);
        const content = Buffer.from(versions.at(-1)?.content ?? Buffer.alloc(BLOCKS * BLOCK_BYTES));
        for (const block of written)
          content.fill(byte, block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES);
        versions.push({ id: `v${i}`, content, written });
        const outcome = await transfer(createSource(versions, maxReads, bad), target, {
          skipsUnreadable: true,
        }).then(
          ({ unreadable }) => {
            const wrong = selectBlocks(
              (i) => target.content[i * BLOCK_BYTES] !== content[i * BLOCK_BYTES],
            );
            return subtract(wrong, unreadable.ranges).length === 0 ? 'equal' : 'different';
          },
          (error: unknown) => (error as Error).message,
        );
        expect(['equal', 'interrupted']).toContain(outcome);
        expect(target.content.includes(0xee)).toBe(false);
      }
    }),
    { numRuns: 100 },
  );
});

it('bounds the progress list when each run gets less far than the one before', () => {
  const versions: Version[] = [];
  const content = Buffer.alloc(BLOCKS * BLOCK_BYTES);
  let state = UNKNOWN_STATE;
  for (let block = BLOCKS - 1; block > 0; block -= 1) {
    versions.push({ id: `v${block}`, content, written: [] });
    state = advanceState(beginState(state, createSource(versions)), block * BLOCK_BYTES);
    expect(state.ranges.length).toBeLessThanOrEqual(32);
    const wrong = state.ranges.filter(
      ({ endBytes, checkpointId }) =>
        checkpointId !== null && checkpointId !== `v${endBytes / BLOCK_BYTES}`,
    );
    expect(wrong).toEqual([]);
  }
});

it('records no progress after a flush of the target has failed', async () => {
  const content = Buffer.alloc(BLOCKS * BLOCK_BYTES, 1);
  const target = new MemoryTarget();
  let saves = 0;
  target.saveState = () =>
    (saves += 1) === 2 ? Promise.reject(new Error('EIO')) : Promise.resolve(undefined);
  // The limit makes the transfer last until its first periodic save.
  const running = transfer(createSource([{ id: 'v', content, written: [] }]), target, {
    bytesPerSecond: 65536,
  });
  await expect(running).rejects.toThrow('EIO');
  expect(saves).toBe(2);
});
