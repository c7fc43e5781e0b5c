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
 * - One sector holds noise on all legs, or on the only leg of a degraded mirror. Reads of the chunk and
 *   the rollback must then fail, and a forced rollback must list the chunk.
 *
 * `runSnapshotDamage` corrupts the store's metadata instead. Damage on one leg must cost nothing, even
 * without checksums. Damage on all legs may cost only chunks that were written after the snapshot.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import type { Checkpoint, SnapshotResult, UnreadableRanges } from '../../../core/base/snapshots.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { Extent, EXTENT_FLAG } from '../../../core/block/extent.ts';
import { opName, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { computeLayout, findEndSector, getHeaderSector } from '../../../core/snapshot/layout.ts';
import type { SnapshotOptions } from '../../../core/snapshot/store.ts';
import type { Done } from '../../../core/snapshot/task.ts';
import type { SimDisk } from '../devices/disk.ts';
import { makeUuid } from '../devices/formatted-legs.ts';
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
const LATER_ID = makeUuid(1);
/** The content of the first chunk before and after the snapshot. */
const TAG = { OLD: 1, NEW: 2 } as const;
const MAX_WAIT_MS = 60_000;

/** Runs the scenario for one seed. Consecutive seeds select the operations in turn. */
export function runSnapshotCorruption(seed: number, trace: Trace = null): SimResult {
  const operation = at(OPERATIONS, seed % OPERATIONS.length);
  trace?.(`operation: ${operation}`);
  return play(new CorruptionScenario(seed, true), (scenario) => scenario.run(operation));
}

/** Runs the scenario for damaged metadata. The seed decides whether the mirror has checksums. */
export function runSnapshotDamage(seed: number): SimResult {
  return play(new CorruptionScenario(seed, false), (scenario) => scenario.damageMetadata());
}

function play(
  scenario: CorruptionScenario,
  run: (scenario: CorruptionScenario) => void,
): SimResult {
  try {
    run(scenario);
  } catch (error) {
    return { failure: toSimFailure(error), events: scenario.stack.clock.eventCount };
  }
  return { failure: null, events: scenario.stack.clock.eventCount };
}

class CorruptionScenario {
  readonly stack: SimStack;
  private readonly prng: Prng;
  private lower: LowerDevice;

  constructor(seed: number, needsChecksums: boolean) {
    const prng = new Prng(seed);
    this.prng = prng;
    this.stack = new SimStack(seed, prng.pick([2, 3]), prng.pick([512, 4096]), needsChecksums);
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
    const isLost = this.corrupt(view.locateRun(0, CHUNK_SECTORS, new Extent()));
    if (operation === 'copy-on-write') this.write(layer, TAG.NEW);
    if (operation === 'growth') this.grow(layer);
    if (operation === 'rollback') {
      if (isLost) this.checkRollbackFails(layer);
      else this.perform(operation, (done) => layer.rollback(SNAPSHOT_ID, done));
      this.expectChunk(layer, 0, [isLost ? TAG.NEW : TAG.OLD]);
    }
    this.expectChunk(view, 0, [isLost ? 'error' : TAG.OLD]);
  }

  private checkRollbackFails(layer: SnapshotLayer): void {
    const result = this.waitFor<SnapshotResult<unknown>>('rollback', (done) =>
      layer.rollback(SNAPSHOT_ID, done),
    );
    if (result.ok || result.failure.code !== 'unreadable' || layer.intent !== null)
      throw new SimFailure('rollback', 'the rollback to a corrupt snapshot is not refused');
    const { totalBytes } = this.perform<UnreadableRanges>('forced rollback', (done) =>
      layer.rollback(SNAPSHOT_ID, done, { force: true }),
    );
    if (totalBytes !== CHUNK_SECTORS * SECTOR_SIZE)
      throw new SimFailure('rollback', `the forced rollback lists ${totalBytes} bytes`);
  }

  /**
   * The first snapshot has chunk 0 in a slot, chunk 1 in the zero map and chunk 2 in the origin. Nothing
   * is written after the second snapshot, so no damage to the tables affects that one.
   */
  damageMetadata(): void {
    const { prng, stack } = this;
    const before = this.createLayerWithSnapshot();
    for (const chunk of [0, 1]) this.write(before, TAG.NEW, chunk);
    this.createSnapshot(before, LATER_ID, 'c1');
    this.perform('close', (done) => before.close(done));
    stack.waitUntilClean();
    stack.crash(false);
    const geometry = {
      chunkSectors: CHUNK_SECTORS,
      maxOriginSectors: ORIGIN_SECTORS,
      endSector: this.lower.sectors,
    };
    const { tablesSector, firstExceptionBlock, firstZeroBlock } = computeLayout(geometry);
    const tables = [firstExceptionBlock, firstZeroBlock].map(
      (block) => tablesSector + block * CHECKSUM_BLOCK_SECTORS,
    );
    const isEverywhere = prng.ratio(1, 2);
    const headers = [0, 1].map((copy) => getHeaderSector(ORIGIN_SECTORS, copy));
    const sectors = !isEverywhere && prng.ratio(1, 3) ? headers : [prng.pick(tables)];
    const disks = isEverywhere ? stack.disks : [prng.pick(stack.disks)];
    for (const sector of sectors) stack.corrupt(sector, disks);
    if (isEverywhere) this.interruptRepair(tablesSector);
    this.checkAfterRestart(isEverywhere);
  }

  /** Starts the layer, and cuts the power soon after its first write to the tables. */
  private interruptRepair(tablesSector: number): void {
    const { stack, prng } = this;
    this.lower = stack.start(this.lower.sectors);
    this.waitFor<null>('repair', (done) => {
      this.lower.shouldFail = ({ op, sector }): boolean => {
        if (op === REQ_OP.WRITE && sector >= tablesSector) done(null);
        return false;
      };
      SnapshotLayer.open(this.createOptions(), () => undefined);
    });
    for (let left = prng.below(40); left > 0 && stack.clock.pendingEvents > 0; left -= 1)
      stack.clock.step();
    stack.crash(true);
  }

  private checkAfterRestart(isEverywhere: boolean): void {
    this.lower = this.stack.start(this.lower.sectors);
    const layer = this.perform<SnapshotLayer>('start', (done) =>
      SnapshotLayer.open(this.createOptions(), done),
    );
    const [first, later] = [SNAPSHOT_ID, LATER_ID].map((id) => layer.openView(id));
    if (first === undefined || later === undefined)
      throw new SimFailure('checkpoints', 'the damage has cost a snapshot');
    const excuse = isEverywhere ? (['error'] as const) : [];
    this.expectChunk(first, 0, [TAG.OLD, ...excuse]);
    this.expectChunk(first, 1, [ZEROS, ...excuse]);
    this.expectChunk(first, 2, [ZEROS]);
    for (const chunk of [0, 1]) this.expectChunk(later, chunk, [TAG.NEW]);
  }

  private createOptions(): SnapshotOptions {
    return {
      lower: this.lower,
      originSectors: ORIGIN_SECTORS,
      clock: this.stack.clock,
      allocateBytes: (lengthBytes) => new Uint8Array(lengthBytes),
      randomU32: () => this.prng.u32(),
      onEvent: () => undefined,
    };
  }

  private createLayerWithSnapshot(): SnapshotLayer {
    const format = { chunkBytes: CHUNK_SECTORS * SECTOR_SIZE, preallocate: false };
    const layer = this.perform<SnapshotLayer>('format', (done) => {
      SnapshotLayer.format(this.createOptions(), format, done);
    });
    this.write(layer, TAG.OLD);
    this.createSnapshot(layer, SNAPSHOT_ID, 'c0');
    return layer;
  }

  private createSnapshot(layer: SnapshotLayer, id: string, name: string): void {
    this.perform<Checkpoint>('snapshot', (done) =>
      layer.create({ id, name, label: '', timeMs: 0 }, done),
    );
  }

  /**
   * Corrupts the chunk that starts at `sector` of the lower device, as the file header describes.
   * Returns true if no in-sync leg has a good copy.
   */
  private corrupt(sector: number): boolean {
    const { prng, stack } = this;
    const disk = prng.pick(stack.disks);
    const damage = prng.pick(['noise', 'hole', 'all legs', 'degraded'] as const);
    if (damage === 'degraded') stack.failOtherLegs(disk);
    if (damage === 'hole') {
      for (let i = 0; i < CHUNK_SECTORS; i += 1) disk.medium.corruptSector(sector + i, ZEROS);
    } else
      stack.corrupt(
        sector + prng.below(CHUNK_SECTORS),
        damage === 'all legs' ? stack.disks : [disk],
      );
    return damage === 'all legs' || damage === 'degraded';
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

  private write(device: BlockDevice, tag: number, chunk = 0): void {
    const bio = createChunkBio(REQ_OP.WRITE, chunk);
    forEachSector(bio, (words, offset, i) => encodeSector(words, offset, tag, bio.sector + i));
    const errno = this.submit(device, bio);
    if (errno !== 0) throw new SimFailure('errors', `a write failed with errno ${errno}`);
  }

  /** Reads a chunk as a client does, without asking for verification. Only `allowed` may come back. */
  private expectChunk(
    device: BlockDevice,
    chunk: number,
    allowed: readonly (number | 'error')[],
  ): void {
    const bio = createChunkBio(REQ_OP.READ, chunk);
    const found: (number | 'error')[] = [];
    if (this.submit(device, bio) !== ERRNO.OK) found.push('error');
    else
      forEachSector(bio, (words, offset, i) =>
        found.push(decodeSector(words, offset, bio.sector + i)),
      );
    const wrong = found.find((tag) => !allowed.includes(tag));
    if (wrong === undefined) return;
    throw new SimFailure(
      'snapshot',
      `chunk ${chunk} of ${device.name} yields ${wrong}, not ${allowed.join(' or ')}`,
    );
  }

  private submit(device: BlockDevice, bio: Bio): number {
    return this.waitFor<number>(opName(bio.op), (done) => {
      bio.owner = { endIo: ({ error }) => done(error) };
      device.submit(bio);
    });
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

function createChunkBio(op: ReqOp, chunk: number): Bio {
  const bio = Object.assign(new Bio(), {
    op,
    sector: chunk * CHUNK_SECTORS,
    sectors: CHUNK_SECTORS,
  });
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
