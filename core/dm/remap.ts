/*
 * Forwards bios from a device-mapper target to its underlying devices. A kernel target would change
 * the bio's address and return DM_MAPIO_REMAPPED. Here, the target supplies a `Route`, and a
 * `Remapper` sends a dm-io request that shares the bio's memory. A dm-io request consists of
 * regions, each of which is a sector range on one device.
 */

import { assert } from '../base/assert.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { hasData } from '../block/op.ts';
import type { Loop } from '../block/loop.ts';
import { DmIoClient } from '../dm-io/client.ts';
import { DmIoRequest } from '../dm-io/request.ts';
import type { DmIoOwner } from '../dm-io/request.ts';

/**
 * The initial and maximum numbers of bios that a remapper can have in flight. Further bios wait in
 * FIFO order.
 */
const REMAPS_RESERVE = 16;
const REMAPS_LIMIT = 1024;

/** A target's mapping from bios to ranges on the underlying devices. */
export interface Route {
  /**
   * Adds one region to `request` for each device that the bio goes to. All regions share the bio's
   * memory.
   */
  addRegions(bio: Bio, request: DmIoRequest): void;
  /**
   * Called when the underlying I/O has completed and `bio.error` is set, before the submitter is
   * notified. The route may still access the bio's memory.
   */
  onCompleted(bio: Bio): void;
}

/** Maps every bio to one device at a constant sector offset. */
export class LinearRoute implements Route {
  private readonly device: BlockDevice;
  private readonly sectorDelta: number;

  /** `sectorDelta` is added to a bio's sector to get the sector on `device`. It may be negative. */
  constructor(device: BlockDevice, sectorDelta: number) {
    this.device = device;
    this.sectorDelta = sectorDelta;
  }

  addRegions(bio: Bio, request: DmIoRequest): void {
    // For a FLUSH, this adds an empty region, and dm-io still flushes that region's device.
    request.addRegion(this.device, bio.sector + this.sectorDelta, bio.sectors);
  }

  onCompleted(_bio: Bio): void {
    // Do nothing, because this route passes the bio's result on unchanged.
  }
}

/**
 * Sends bios along a route through a private dm-io client. This is the whole I/O path of a target
 * that changes only the address.
 */
export class Remapper {
  private readonly route: Route;
  private readonly client: DmIoClient;
  private readonly remaps: Pool<Remap>;
  private readonly waiting = new Ring<Bio>(16);

  constructor(loop: Loop, route: Route, limit = REMAPS_LIMIT) {
    const reserve = Math.min(REMAPS_RESERVE, limit);
    this.route = route;
    this.client = new DmIoClient(loop, reserve, limit);
    this.remaps = new Pool(reserve, limit, () => new Remap(this));
  }

  /** Forwards the bio, or queues it if the maximum number of bios is in flight. */
  map(bio: Bio): void {
    if (this.remaps.isEmpty) this.waiting.push(bio);
    else this.start(bio);
  }

  /**
   * Sets the error of the original bio from the first failed region and puts `remap` back into the
   * pool. Then starts the next queued bio, calls `route.onCompleted`, and completes the original
   * bio. Runs inside a completion callback.
   */
  onRemapCompleted(remap: Remap): void {
    const bio = remap.bio;
    assert(bio !== null, 'a remapped bio completed twice');
    bio.error = firstError(remap.request);
    remap.bio = null;
    this.remaps.put(remap);
    const next = this.waiting.shift();
    if (next !== undefined) this.start(next);
    this.route.onCompleted(bio);
    bio.complete();
  }

  /**
   * Takes a `Remap` from the pool, copies the bio's operation, flags and memory references into its
   * request, lets the route add the regions, and submits the request.
   */
  private start(bio: Bio): void {
    const remap = this.remaps.get();
    assert(remap !== undefined, 'no remap object is available');
    remap.bio = bio;
    const request = remap.request;
    request.op = bio.op;
    request.flags = bio.flags;
    request.bufferRef = bio.bufferRef;
    if (hasData(bio.op)) request.memory.setVecs(bio.vecs, bio.vecCount);
    else request.memory.setNone();
    request.clearRegions();
    this.route.addRegions(bio, request);
    this.client.submit(request);
  }
}

/** Returns the errno of the lowest-numbered failed region, or 0 if all regions succeeded. */
function firstError(request: DmIoRequest): number {
  for (let i = 0; i < request.regionCount; i += 1) {
    const region = request.regions[i]!;
    if (region.error !== 0) return region.error;
  }
  assert(request.errorBits.isEmpty, 'an error bit without an errno');
  return 0;
}

/** A pooled dm-io request together with the bio that the request is serving. */
class Remap implements DmIoOwner {
  readonly request = new DmIoRequest();
  bio: Bio | null = null;
  private readonly remapper: Remapper;

  constructor(remapper: Remapper) {
    this.remapper = remapper;
    this.request.owner = this;
  }

  dmIoDone(): void {
    this.remapper.onRemapCompleted(this);
  }
}
