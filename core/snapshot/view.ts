/*
 * Reading the past: the content of a snapshot, and the chunks that differ between two checkpoints.
 *
 * A snapshot reads each chunk from its exception, or else from the zero map, or else from the origin.
 * A reader takes no lock, so it cannot delay a client of the origin. Instead it repeats the lookup
 * after the read. If a chunk has moved meanwhile, the data may already have been overwritten, and the
 * reader tries again at the new place. It also tries again after a rollback, which can move a chunk
 * back to where it was.
 */

import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import type { Checkpoint } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { bioError, type BlockDevice } from '../block/device.ts';
import { Extent, EXTENT_FLAG, type ExtentSource, type FetchCallback } from '../block/extent.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Completion, Loop } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../block/op.ts';
import { DmIoClient } from '../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../dm-io/request.ts';
import { NO_SLOT, SLOT } from './exceptions.ts';
import type { Store } from './store.ts';

/** Bounds the time of one synchronous query. The caller asks again for the rest of its range. */
const MAX_CHUNKS_PER_QUERY = 8192;
// The places of a chunk that are not sectors of the lower device.
const ZEROS = -1;
const UNREADABLE = -2;
// The versions of a chunk that are not slots.
const IN_ORIGIN = -1;
const IN_ZERO_MAP = -2;

/** Returns the slot that a snapshot reads for the chunk, or IN_ZERO_MAP or IN_ORIGIN. */
function findVersion({ tables }: Store, chunk: number, { era }: Checkpoint): number {
  const slot = tables.exceptions.find(chunk, era);
  if (slot !== NO_SLOT) return slot;
  return era <= tables.zeroMap.getEra(chunk) ? IN_ZERO_MAP : IN_ORIGIN;
}

/** A snapshot as a read-only block device. Reads fail with EIO once the snapshot is gone. */
export class SnapshotView implements BlockDevice {
  readonly name: string;
  readonly sectors: number;
  readonly limits: QueueLimits;
  readonly loop: Loop;
  readonly checkpoint: Checkpoint;
  readonly lower: BlockDevice;
  readonly client: DmIoClient;
  /** The submitters bound the number of their bios, and thereby this pool. */
  readonly reads: Pool<ViewRead>;
  readonly store: Store;

  constructor(store: Store, checkpoint: Checkpoint) {
    this.store = store;
    this.checkpoint = checkpoint;
    this.lower = store.options.lower;
    this.name = `${this.lower.name}@${checkpoint.name}`;
    this.sectors = checkpoint.sectors;
    this.limits = { ...this.lower.limits, readOnly: true, discardZeroes: false };
    this.loop = this.lower.loop;
    this.client = new DmIoClient(this.loop, 1);
    this.reads = new Pool(1, Infinity, () => new ViewRead(this));
  }

  submit(bio: Bio): void {
    bio.error = bioError(this, bio);
    if (bio.error !== 0 || bio.op !== REQ_OP.READ || bio.sectors === 0) this.loop.defer(bio);
    else this.reads.get()!.start(bio);
  }

  /** `origin` reports the allocation of the chunks that the snapshot shares with the origin. */
  getAllocation(
    sector: number,
    sectors: number,
    extent: Extent,
    origin: ExtentSource = this.lower,
  ): void {
    const limit = Math.min(sectors, MAX_CHUNKS_PER_QUERY * this.store.chunkSectors);
    const place = this.locateRun(sector, limit, extent);
    if (place === ZEROS) extent.flags = EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO;
    else if (place === sector) origin.getAllocation?.(sector, extent.sectors, extent);
  }

  /**
   * Fetches the allocation of the origin. A chunk that is still in the origin afterward has not been
   * written meanwhile, unless a rollback has moved the chunk back there.
   */
  fetchAllocation(sector: number, sectors: number, done: FetchCallback): boolean {
    const { reversions } = this.store;
    /* eslint-disable no-restricted-syntax -- block status over the network is not part of the data path */
    const onFetched: FetchCallback = (fetched) => {
      const origin = reversions === this.store.reversions ? fetched : this.lower;
      done({
        endSector: fetched.endSector,
        getAllocation: (start, length, extent) => this.getAllocation(start, length, extent, origin),
      });
    };
    /* eslint-enable no-restricted-syntax -- end of the exception above */
    return this.lower.fetchAllocation?.(sector, sectors, onFetched) === true;
  }

  /**
   * Returns the sector of the lower device that holds `sector` of the snapshot, or ZEROS or
   * UNREADABLE. `run.sectors` receives how many of the `sectors` continue in the same way.
   */
  locateRun(sector: number, sectors: number, run: Extent): number {
    const { chunkSectors } = this.store;
    const place = this.locate(sector);
    let length = chunkSectors - (sector % chunkSectors);
    while (
      length < sectors &&
      this.locate(sector + length) === (place < 0 ? place : place + length)
    ) {
      length += chunkSectors;
    }
    run.set(Math.min(length, sectors), EXTENT_FLAG.DATA);
    return place;
  }

  private locate(sector: number): number {
    const { tables, chunkSectors, slotCounts } = this.store;
    if (!slotCounts.has(this.checkpoint.era)) return UNREADABLE;
    const chunk = Math.floor(sector / chunkSectors);
    const slot = findVersion(this.store, chunk, this.checkpoint);
    if (slot === IN_ORIGIN) return sector;
    if (slot === IN_ZERO_MAP) return tables.zeroMap.isLost(chunk) ? UNREADABLE : ZEROS;
    if (tables.exceptions.kinds[slot] !== SLOT.DATA) return UNREADABLE;
    return tables.getSlotSector(slot) + (sector % chunkSectors);
  }
}

/** One read of a snapshot, which proceeds in runs that are contiguous on the lower device. */
class ViewRead implements DmIoOwner, Completion {
  private readonly view: SnapshotView;
  private readonly request = new DmIoRequest();
  private readonly run = new Extent();
  private bio: Bio | null = null;
  private doneSectors = 0;
  /** The value of `Store.reversions` when the run was located. */
  private reversions = 0;

  constructor(view: SnapshotView) {
    this.view = view;
    this.request.owner = this;
    // Backups and replicas are read from snapshots, and get new checksums at their destination.
    this.request.flags = REQ_FLAG.VERIFY;
  }

  start(bio: Bio): void {
    this.bio = bio;
    this.doneSectors = 0;
    this.request.hasAbandonedIo = false;
    this.request.bufferRef = bio.bufferRef;
    this.request.memory.setVecs(bio.vecs, bio.vecCount);
    this.readNextRun();
  }

  /** Accepts the part of the run that is still at the place from which it was read. */
  dmIoDone(request: DmIoRequest): void {
    const bio = this.bio!;
    const region = request.regions[0]!;
    const place = this.view.locateRun(bio.sector + this.doneSectors, region.count, this.run);
    const isCurrent = place === region.sector && this.reversions === this.view.store.reversions;
    // A mismatch in data that has moved meanwhile says nothing about the snapshot.
    const isOutdated =
      region.error === ERRNO.BAD_CHECKSUM && !(isCurrent && this.run.sectors === region.count);
    if (region.error !== 0 && !isOutdated) {
      bio.error = region.error;
      this.complete();
      return;
    }
    if (isCurrent && !isOutdated) this.doneSectors += this.run.sectors;
    this.readNextRun();
  }

  complete(): void {
    const bio = this.bio!;
    this.bio = null;
    this.request.memory.setNone();
    this.view.reads.put(this);
    bio.complete();
  }

  private readNextRun(): void {
    const { view, run, request } = this;
    const bio = this.bio!;
    while (this.doneSectors < bio.sectors && bio.error === 0) {
      const place = view.locateRun(
        bio.sector + this.doneSectors,
        bio.sectors - this.doneSectors,
        run,
      );
      if (place >= 0) {
        this.reversions = view.store.reversions;
        request.clearRegions();
        request.addRegion(view.lower, place, run.sectors, this.doneSectors);
        view.client.submit(request);
        return;
      }
      if (place === UNREADABLE) bio.error = ERRNO.EIO;
      else fillZeros(bio, this.doneSectors * SECTOR_SIZE, run.sectors * SECTOR_SIZE);
      this.doneSectors += run.sectors;
    }
    view.loop.defer(this);
  }
}

function fillZeros(bio: Bio, startBytes: number, lengthBytes: number): void {
  let position = 0;
  for (let i = 0; i < bio.vecCount; i += 1) {
    const { page, offset, length } = bio.vecs[i]!;
    const start = Math.max(0, startBytes - position);
    const end = Math.min(length, startBytes + lengthBytes - position);
    if (start < end) page.fill(0, offset + start, offset + end);
    position += length;
  }
}

/**
 * Stores in `extent` the run at `sector` that is either all changed (flags 1) or all unchanged
 * (flags 0) between `from` and the later checkpoint `to`, or the origin if `to` is null.
 */
export function findChanges(
  store: Store,
  from: Checkpoint,
  to: Checkpoint | null,
  sector: number,
  sectors: number,
  extent: Extent,
): void {
  // The space that growth has added counts as changed.
  if (sector >= from.sectors || from.era < store.trackedSinceEra) {
    extent.set(sectors, 1);
    return;
  }
  const { chunkSectors } = store;
  let chunk = Math.floor(sector / chunkSectors);
  const end = Math.min(
    sector + sectors,
    from.sectors,
    (chunk + MAX_CHUNKS_PER_QUERY) * chunkSectors,
  );
  const isChanged = hasChanged(store, chunk, from, to);
  do chunk += 1;
  while (chunk * chunkSectors < end && hasChanged(store, chunk, from, to) === isChanged);
  extent.set(Math.min(end, chunk * chunkSectors) - sector, isChanged ? 1 : 0);
}

/**
 * Returns true if the chunk's content at `to` may have been written since `from`. If the era of that
 * write is no longer known, a later version of the chunk stands in, which can only add changes.
 */
function hasChanged(store: Store, chunk: number, from: Checkpoint, to: Checkpoint | null): boolean {
  const { exceptions, eraMap, zeroMap } = store.tables;
  if (eraMap.eras[chunk]! < from.era) return false;
  if (to === null) return true;
  if (to.era <= zeroMap.getEra(chunk) && zeroMap.isUnchanged(chunk)) return false;
  const slot = exceptions.findNext(chunk, to.era);
  if (slot !== NO_SLOT && exceptions.writeEras[slot]! < from.era) return false;
  const areSnapshots = store.slotCounts.has(from.era) && store.slotCounts.has(to.era);
  if (zeroMap.isLost(chunk) && from.era <= zeroMap.getEra(chunk)) return true;
  return !areSnapshots || findVersion(store, chunk, from) !== findVersion(store, chunk, to);
}
