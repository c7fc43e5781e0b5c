// Checks the memory use of the snapshot layer: the size of its tables, and that the requests which
// need no copy allocate nothing.
import { Bio } from '../../../core/block/bio.ts';
import { MemoryDevice } from '../../../core/block/memory-device.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { SLOT } from '../../../core/snapshot/exceptions.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { StoreLoader } from '../../../core/snapshot/load.ts';
import type { SnapshotOptions } from '../../../core/snapshot/store.ts';
import type { Task } from '../../../core/block/task.ts';
import { runTask } from '../../../core/snapshot/task.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { NullDevice } from '../../support/fakes/null-device.ts';
import { makeId, makeOptions, runOperation, unwrap } from '../../support/fakes/snapshot-layer.ts';
import {
  collectGarbage,
  measureAllocPerStep,
  NO_ALLOC_LIMIT_BYTES,
} from '../../support/util/allocations.ts';

const MIB = 2 ** 20;
const SNAPSHOTS = 100;
const SPARE_SLOTS = 16;

/** Writes an almost full store directly, because millions of first writes would take too long. */
function* writeFullStore(options: SnapshotOptions): Task {
  const store = yield* new StoreLoader(options).format({});
  const { exceptions, eraMap, layout } = store.tables;
  const used = layout.slots - SPARE_SLOTS;
  for (let slot = 0; slot < used; slot += 1) {
    const era = 1 + Math.floor((slot * SNAPSHOTS) / used);
    const chunk = (slot * 7919) % layout.chunks;
    exceptions.set(slot, { kind: SLOT.DATA, chunk, firstEra: era, lastEra: era, writeEra: 0 });
    eraMap.eras[chunk] = era;
  }
  yield* store.tables.write(new Array(layout.tableBlocks).keys(), store.buffer);
  const checkpoints = Array.from({ length: SNAPSHOTS }, (_, i) => ({
    ...{ id: makeId(i), name: `s${i}`, label: '', timeMs: 0, kind: 'snapshot' as const },
    ...{ era: i + 1, sectors: options.originSectors, isHeld: false, dropCause: null },
  }));
  yield* store.writeHeader({ checkpoints });
}

function measureMemory(): number {
  // The second collection frees the array buffers that the first one found to be garbage.
  collectGarbage();
  collectGarbage();
  const { heapUsed, arrayBuffers } = process.memoryUsage();
  return heapUsed + arrayBuffers;
}

describe('the snapshot layer', () => {
  it('needs less than 200 MiB for 16 TiB with 100 snapshots and a full store of 20%', () => {
    const loop = createManualLoop();
    const originSectors = 2 ** 35;
    const options = makeOptions(
      new MemoryDevice(loop, Math.ceil(originSectors * 1.2)),
      originSectors,
    );
    unwrap(runOperation(loop, (done) => runTask(loop, writeFullStore(options), done)));
    const before = measureMemory();
    const layer = unwrap(
      runOperation<SnapshotLayer>(loop, (done) => SnapshotLayer.open(options, done)),
    );
    // A large first write makes the layer allocate all of its copy buffers.
    const bio = Object.assign(new Bio(), { op: REQ_OP.WRITE_ZEROES, sectors: SPARE_SLOTS * 2048 });
    bio.owner = { endIo: ({ error }) => expect(error).toBe(0) };
    layer.submit(bio);
    runUntilIdle(loop);
    const usedMib = (measureMemory() - before) / MIB;
    const { usedBytes, capacityBytes, checkpoints } = layer.getStatus();
    expect(checkpoints.filter(({ kind }) => kind === 'snapshot')).toHaveLength(SNAPSHOTS);
    expect(usedBytes / capacityBytes).toBeGreaterThan(0.9999);
    expect(usedMib).toBeGreaterThan(100);
    expect(usedMib).toBeLessThan(200);
  }, 120_000);

  it.each([
    ['a repeated write under a snapshot', 'snapshot', REQ_OP.WRITE, 0],
    ['first writes under a bookmark', 'bookmark', REQ_OP.WRITE, 128],
    ['a discard under a snapshot', 'snapshot', REQ_OP.DISCARD, 0],
    ['a read of a snapshot', 'snapshot', REQ_OP.READ, 128],
  ] as const)('allocates nothing for %s', (_, kind, op, strideSectors) => {
    const loop = createManualLoop();
    const originSectors = 2 ** 28;
    const options = makeOptions(
      Object.assign(new NullDevice(loop), { sectors: 2 ** 28 + 2 ** 20 }),
      originSectors,
    );
    const layer = unwrap(
      runOperation<SnapshotLayer>(loop, (done) => SnapshotLayer.format(options, {}, done)),
    );
    const request = { id: makeId(1), name: 'c', label: '', timeMs: 0, kind };
    unwrap(runOperation(loop, (done) => layer.create(request, done)));
    const device = op === REQ_OP.READ ? layer.openView('c') : layer;
    const bio = Object.assign(new Bio(), { op, sectors: 8 });
    bio.setBuffer(new Uint8Array(4096), 0, 4096);
    let completed = 0;
    bio.owner = { endIo: ({ error }) => (completed += error === 0 ? 1 : 0) };
    const bytes = measureAllocPerStep(() => {
      bio.sector = (bio.sector + strideSectors * 8191) % originSectors;
      device?.submit(bio);
      runUntilIdle(loop);
    });
    expect(completed).toBeGreaterThan(0);
    expect(bytes).toBeLessThan(NO_ALLOC_LIMIT_BYTES);
  });
});
