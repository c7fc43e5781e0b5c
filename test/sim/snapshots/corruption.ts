/*
 * A scripted simulator scenario for silent corruption below the snapshot layer. The layer copies
 * data in several ways, and each copy gets a new checksum. If the layer took such data from a corrupt
 * leg, the corruption would reach all legs, and no checksum would reveal it any more.
 *
 * Each run damages a chunk on one leg, and lets one operation copy the chunk. The copy must be
 * correct. The damage is one of these:
 *
 * - One sector holds noise.
 * - The whole chunk has become a hole, as after damage to the filesystem that holds the leg.
 * - One sector holds noise, and the next block is corrupt on all legs. That block is lost, but must
 *   neither fail the operation nor turn off the verification of its neighbor.
 */

import { Prng } from '../../../core/base/prng.ts';
import type { Checkpoint, SnapshotResult } from '../../../core/base/snapshots.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { Extent, EXTENT_FLAG } from '../../../core/block/extent.ts';
import { opName, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { findEndSector } from '../../../core/snapshot/layout.ts';
import type { Done } from '../../../core/snapshot/task.ts';
import type { SimDisk } from '../devices/disk.ts';
import { makeUuid } from '../devices/native-legs.ts';
import { SimFailure } from '../harness/failure.ts';
import { toSimFailure, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';
import { decodeSector, encodeSector, forEachSector, ZEROS } from '../model/content.ts';
import { at } from '../util/at.ts';
import { SimStack, type LowerDevice } from './stack.ts';

const OPERATIONS = ['copy-on-write', 'rollback', 'growth', 'snapshot read'] as const;
const CHUNK_SECTORS = 2 * CHECKSUM_BLOCK_SECTORS;
const ORIGIN_SECTORS = 512;
const SLOTS = 4;
const SNAPSHOT_ID = makeUuid(0);
/** The content of the first chunk before and after the snapshot. */
const TAG = { OLD: 1, NEW: 2 } as const;
const MAX_WAIT_MS = 60_000;

/** Runs the scenario for one seed. Consecutive seeds select the operations in turn. */
export function runSnapshotCorruption(seed: number, trace: Trace = null): SimResult {
  const scenario = new CorruptionScenario(seed);
  const operation = at(OPERATIONS, seed % OPERATIONS.length);
  trace?.(`operation: ${operation}`);
  try {
    scenario.run(operation);
  } catch (error) {
    return { failure: toSimFailure(error), events: scenario.stack.clock.eventCount };
  }
  return { failure: null, events: scenario.stack.clock.eventCount };
}

class CorruptionScenario {
  readonly stack: SimStack;
  private readonly prng: Prng;
  private readonly lower: LowerDevice;

  constructor(seed: number) {
    const prng = new Prng(seed);
    this.prng = prng;
    this.stack = new SimStack(seed, prng.pick([2, 3]), prng.pick([512, 4096]), true);
    for (const disk of this.stack.disks) reportHoles(disk);
    const geometry = {
      chunkSectors: CHUNK_SECTORS,
      maxOriginSectors: ORIGIN_SECTORS,
      endSector: ORIGIN_SECTORS,
    };
    this.lower = this.stack.start(findEndSector(geometry, SLOTS));
  }

  run(operation: (typeof OPERATIONS)[number]): void {
    const layer = this.createLayerWithSnapshot();
    const view = layer.openView(SNAPSHOT_ID);
    if (view === undefined) throw new SimFailure('checkpoints', 'the snapshot is missing');
    const isInStore = operation === 'rollback' || operation === 'growth';
    if (isInStore) this.write(layer, TAG.NEW);
    this.corrupt(view.locateRun(0, CHUNK_SECTORS, new Extent()));
    if (operation === 'copy-on-write') this.write(layer, TAG.NEW);
    if (operation === 'growth') this.grow(layer);
    if (operation === 'rollback') {
      this.perform(operation, (done: Done<void>) => layer.rollback(SNAPSHOT_ID, done));
    }
    const tags = this.read(operation === 'rollback' ? layer : view);
    const sector = tags.slice(0, CHECKSUM_BLOCK_SECTORS).findIndex((tag) => tag !== TAG.OLD);
    if (sector >= 0)
      throw new SimFailure('snapshot', `the ${operation} has copied the corrupt sector ${sector}`);
  }

  private createLayerWithSnapshot(): SnapshotLayer {
    const options = {
      lower: this.lower,
      originSectors: ORIGIN_SECTORS,
      clock: this.stack.clock,
      allocateBytes: (lengthBytes: number) => new Uint8Array(lengthBytes),
      randomU32: () => this.prng.u32(),
      onEvent: () => undefined,
    };
    const format = { chunkBytes: CHUNK_SECTORS * SECTOR_SIZE, preallocate: false };
    const layer = this.perform<SnapshotLayer>('format', (done) => {
      SnapshotLayer.format(options, format, done);
    });
    this.write(layer, TAG.OLD);
    const request = {
      id: SNAPSHOT_ID,
      name: 'c0',
      label: '',
      timeMs: 0,
      kind: 'snapshot',
    } as const;
    this.perform<Checkpoint>('snapshot', (done) => layer.create(request, done));
    return layer;
  }

  /** Corrupts the chunk that starts at `sector` of the lower device, as the file header describes. */
  private corrupt(sector: number): void {
    const { prng, stack } = this;
    const disk = prng.pick(stack.disks);
    const damage = prng.pick(['noise', 'hole', 'lost neighbor'] as const);
    if (damage === 'hole') {
      for (let i = 0; i < CHUNK_SECTORS; i += 1) disk.medium.corruptSector(sector + i, ZEROS);
    } else stack.corrupt(sector + prng.below(CHECKSUM_BLOCK_SECTORS), [disk]);
    if (damage === 'lost neighbor') stack.corrupt(sector + CHECKSUM_BLOCK_SECTORS);
  }

  /** Grows the origin over the whole store, so that all slots have to move. */
  private grow(layer: SnapshotLayer): void {
    const originSectors = this.lower.sectors + ORIGIN_SECTORS;
    const plan = layer.planGrowth(originSectors, layer.getStatus().storeSectors);
    if (!plan.ok) throw new SimFailure('errors', `the growth is refused: ${plan.failure.code}`);
    this.lower.sectors = plan.value;
    const commitBoundary = (committed: (errno: number) => void): void => {
      this.stack.clock.schedule(0, () => committed(0));
    };
    this.perform('growth', (done: Done<void>) =>
      layer.grow({ originSectors, commitBoundary }, done),
    );
  }

  private write(device: BlockDevice, tag: number): void {
    const bio = createChunkBio(REQ_OP.WRITE);
    forEachSector(bio, (words, offset, sector) => encodeSector(words, offset, tag, sector));
    this.submit(device, bio);
  }

  /** Reads the first chunk as a client does, without asking for verification, and returns its tags. */
  private read(device: BlockDevice): number[] {
    const bio = createChunkBio(REQ_OP.READ);
    this.submit(device, bio);
    const tags: number[] = [];
    forEachSector(bio, (words, offset, sector) => {
      tags.push(decodeSector(words, offset, sector));
    });
    return tags;
  }

  private submit(device: BlockDevice, bio: Bio): void {
    const name = opName(bio.op);
    const errno = this.waitFor<number>(name, (done) => {
      bio.owner = { endIo: ({ error }) => done(error) };
      device.submit(bio);
    });
    if (errno !== 0) throw new SimFailure('errors', `a ${name} failed with errno ${errno}`);
  }

  /** Runs an operation of the snapshot layer, which must succeed, and returns its result. */
  private perform<T>(name: string, start: (done: Done<T>) => void): T {
    const result = this.waitFor<SnapshotResult<T>>(name, start);
    if (!result.ok) throw new SimFailure('errors', `the ${name} failed: ${result.failure.code}`);
    return result.value;
  }

  /** Calls `start`, and runs the simulation until the callback has received a result. */
  private waitFor<T>(name: string, start: (done: (result: T) => void) => void): T {
    const { clock } = this.stack;
    const endMs = clock.nowMs() + MAX_WAIT_MS;
    const results: T[] = [];
    start((result) => results.push(result));
    while (results.length === 0) {
      if (!clock.step(endMs)) throw new SimFailure('progress', `the ${name} does not end`);
    }
    return at(results, 0);
  }
}

/** Returns a request for the first chunk of a device. */
function createChunkBio(op: ReqOp): Bio {
  const bio = Object.assign(new Bio(), { op, sector: 0, sectors: CHUNK_SECTORS });
  bio.setBuffer(new Uint8Array(CHUNK_SECTORS * SECTOR_SIZE), 0, CHUNK_SECTORS * SECTOR_SIZE);
  return bio;
}

/**
 * Makes the disk report a range of zeros as a hole. `zeroReporting` cannot do that here, because all
 * sectors of these disks count as metadata.
 */
function reportHoles(disk: SimDisk): void {
  const getAllocation = (sector: number, sectors: number, extent: Extent): void => {
    const values = disk.medium.visible.subarray(sector, sector + sectors);
    const isHole = values.every((value) => value === ZEROS);
    extent.set(sectors, isHole ? EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO : EXTENT_FLAG.DATA);
  };
  Object.assign(disk, { getAllocation });
}
