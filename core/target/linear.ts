// The target of a device that exports a single leg.

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { EXTENT_FLAG, type Extent } from '../block/extent.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { hasData, REQ_FLAG, REQ_OP } from '../block/op.ts';
import { DmIoClient } from '../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../dm-io/request.ts';
import type { Target } from './target.ts';

/** The initial and maximum numbers of bios in flight. Further bios wait in FIFO order. */
const REMAPS_RESERVE = 16;
const REMAPS_LIMIT = 1024;

/** Passes each bio to one leg through dm-io, which splits the bio to fit the limits of that leg. */
export class LinearTarget implements Target {
  readonly limits: QueueLimits;
  readonly leg: BlockDevice;
  /**
   * Set when the leg's file has been deleted or truncated. The file would still accept writes and
   * lose them, so every bio fails, as on a disconnected disk. A mirror that uses this device as a
   * leg then ejects it.
   */
  fileLoss: 'deleted' | 'truncated' | null = null;
  private readonly loop: Loop;
  private readonly client: DmIoClient;
  private readonly remaps: Pool<Remap>;
  private readonly waiting = new Ring<Bio>(16);

  constructor(leg: BlockDevice, loop: Loop) {
    this.limits = leg.limits;
    this.leg = leg;
    this.loop = loop;
    this.client = new DmIoClient(loop, REMAPS_RESERVE, REMAPS_LIMIT);
    this.remaps = new Pool(REMAPS_RESERVE, REMAPS_LIMIT, () => new Remap(this));
  }

  map(bio: Bio): void {
    if (this.fileLoss === null) {
      this.submit(bio);
      return;
    }
    bio.error = ERRNO.EIO;
    this.loop.defer(bio);
  }

  private submit(bio: Bio): void {
    const remap = this.remaps.get();
    if (remap === undefined) {
      this.waiting.push(bio);
      return;
    }
    remap.bio = bio;
    const request = remap.request;
    request.op = bio.op;
    request.flags = bio.flags;
    // A mirror that uses this device has its superblock at the end. Without this flag, writing it would
    // give a truncated file its old size before the truncation has been noticed.
    if (bio.op === REQ_OP.WRITE && bio.sector + bio.sectors === this.leg.sectors)
      request.flags |= REQ_FLAG.META;
    request.bufferRef = bio.bufferRef;
    if (hasData(bio.op)) request.memory.setVecs(bio.vecs, bio.vecCount);
    else request.memory.setNone();
    request.clearRegions();
    // For a FLUSH, this adds an empty region, and dm-io still flushes that region's device.
    request.addRegion(this.leg, bio.sector, bio.sectors);
    this.client.submit(request);
  }

  /** Starts the next waiting bio, and completes the bio of `remap`. Runs inside a completion callback. */
  onRemapCompleted(remap: Remap): void {
    const bio = remap.bio;
    assert(bio !== null, 'a remapped bio completed twice');
    bio.error = remap.request.regions[0]!.error;
    remap.bio = null;
    this.remaps.put(remap);
    const next = this.waiting.shift();
    if (next !== undefined) this.submit(next);
    bio.complete();
  }

  getAllocation(sector: number, sectors: number, extent: Extent): void {
    if (this.leg.getAllocation === undefined || this.fileLoss !== null)
      extent.set(sectors, EXTENT_FLAG.DATA);
    else this.leg.getAllocation(sector, sectors, extent);
  }

  progress(): number {
    return this.leg.progress?.() ?? 0;
  }
}

class Remap implements DmIoOwner {
  readonly request = new DmIoRequest();
  bio: Bio | null = null;
  private readonly target: LinearTarget;

  constructor(target: LinearTarget) {
    this.target = target;
    this.request.owner = this;
  }

  dmIoDone(): void {
    this.target.onRemapCompleted(this);
  }
}
