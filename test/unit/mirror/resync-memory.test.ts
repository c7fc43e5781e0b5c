// Checks that a resync does all its I/O through buffers from the mirror's `allocate` option,
// because the daemon uses that option to supply page-aligned memory. The two in-memory legs start
// with different contents, so the resync has to copy everything.
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { makeLegOptions, createMirror } from '../../support/fakes/mirror.ts';

it.each<[string, boolean, LegState]>([
  ['the resync of a new leg', true, 'resyncing'],
  ['the resync after a crash', false, 'in-sync'],
])('uses only buffers from the allocator for %s', (_, isClean, state) => {
  const loop = createManualLoop();
  const allocated = new Set<Uint8Array>();
  const used = new Set<Uint8Array>();
  const recordBuffers = (bio: Bio): number => {
    const hasData = bio.op === REQ_OP.READ || bio.op === REQ_OP.WRITE;
    for (let i = 0; hasData && i < bio.vecCount; i += 1)
      used.add(bio.vecs[i]?.page ?? new Uint8Array());
    return 0;
  };
  const devices = ['a', 'b'].map((name) => {
    const device = new MemoryDevice({ loop, sectors: 1024, name });
    device.fault = recordBuffers;
    device.bytes.fill(name.charCodeAt(0));
    return device;
  });
  const allocate = (length: number): Uint8Array => {
    const bytes = new Uint8Array(length);
    allocated.add(bytes);
    return bytes;
  };
  const legs = makeLegOptions(devices, ['in-sync', state]);
  const mirror = createMirror(devices, { allocate, legs, isClean });
  mirror.start();
  runUntilIdle(loop);
  expect(devices[1]?.bytes).toEqual(devices[0]?.bytes);
  expect(used.size).toBeGreaterThan(0);
  expect([...used].filter((page) => !allocated.has(page))).toEqual([]);
});
