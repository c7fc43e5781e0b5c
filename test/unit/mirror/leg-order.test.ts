// Tests the order of the in-sync legs after a crash. The simulator tests its effect on the resync.
import { computeRank } from '../../../core/mirror/assemble/leg-order.ts';
import { buildReadOnlyOptions } from '../../../core/mirror/assemble/load.ts';
import { planAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
import { RegionBitset } from '../../../core/mirror/bitset.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { createManualLoop } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { makeLegEntry, makeSuperblock, makeUpdateId } from './superblock-builders.ts';

/** Plans two in-sync legs whose superblocks have the given sequence numbers. */
function assemble(sequences: readonly number[]) {
  const legs = [0, 1].map((slot) => makeLegEntry(slot, 'in-sync', { last: makeUpdateId(1, 9) }));
  const assembly = planAssembly(
    sequences.map((sequence, slot) => {
      const superblock = makeSuperblock(slot, { sequence, legs });
      return { name: `leg${slot}`, metadata: { kind: 'superblock', superblock, copy: 'a' } };
    }),
  );
  if (assembly.kind === 'refused') throw new Error(assembly.reason);
  return assembly;
}

const bySlot = (sequences: readonly (number | null)[]) =>
  new Map(sequences.flatMap((sequence, slot) => (sequence === null ? [] : [[slot, sequence]])));

it.each([
  ['gives equal legs the same rank', [10, 10], [4, 4], [0, 0]],
  ['prefers the newer bitmap, even with an older superblock', [10, 9], [4, 5], [1, 0]],
  ['prefers the newer superblock if the bitmaps are equal', [9, 10], [4, 4], [1, 0]],
  ['does not hold a damaged bitmap against a leg', [10, 10], [null, 4], [0, 0]],
])('%s', (_, superblocks, bitmaps, ranks) => {
  const { legs } = assemble(superblocks);
  expect(legs.map((leg) => computeRank(leg, legs, bySlot(bitmaps)))).toEqual(ranks);
});

it('serves the dirty regions of a read-only mirror from the preferred leg', () => {
  const loop = createManualLoop();
  const names = ['older', 'newer'];
  const devices = names.map(
    (name) => new MemoryDevice({ loop, sectors: 2000, name, limits: { readOnly: true } }),
  );
  const states = new Uint8Array(125).fill(REGION_STATE.DIRTY);
  const options = buildReadOnlyOptions(
    { assembly: assemble([10, 10]), devices, names, run: '', wallClockMs: () => 0 },
    {
      states,
      unzeroed: undefined,
      getOutOfSync: () => new RegionBitset(states.length),
      sequence: 5,
      sequenceBySlot: bySlot([4, 5]),
    },
  );
  const mirror = new MirrorDevice({
    ...options,
    name: 'data',
    loop,
    clock: new ManualClock(),
    log: SILENT_LOG,
    readPolicy: { kind: 'prefer', leg: 0 },
  });
  expect(mirror.chooseReadLeg(0, 0, new Uint8Array(2))?.name).toBe('newer');
  expect(mirror.chooseFallbackLeg(Uint8Array.of(0, 1))?.name).toBe('older');
});
