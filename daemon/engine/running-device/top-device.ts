/**
 * The block device that NBD clients see.
 *
 * If the mirror has a snapshot store, every write must pass through the snapshot layer
 * (core/snapshot), because a write that bypasses the layer is neither copied nor tracked. The layer
 * needs I/O to load, and can be added to a running device. Users therefore get this one object for
 * the lifetime of the device, and it routes each bio:
 *
 * - into a queue, while the layer loads or rolls back, while the mirror moves to another host, or while
 *   writes are paused for a snapshot of several devices;
 * - to the layer, once there is one;
 * - otherwise directly to the suspendable device.
 *
 * The origin is the part of the mirror that clients see. The store occupies the rest.
 */
import { randomInt } from 'node:crypto';
import { ERRNO } from '../../../core/base/errno.ts';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import type { Timer } from '../../../core/base/ports.ts';
import type { Checkpoint, SnapshotFailure } from '../../../core/base/snapshots.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { Extent, FetchCallback } from '../../../core/block/extent.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { isWriteOp, REQ_OP } from '../../../core/block/op.ts';
import type { SnapshotEventData, SnapshotMount } from '../../../core/control/snapshots.ts';
import type { SuspendableDevice } from '../../../core/target/suspendable.ts';
import type { TargetEnvironment } from '../../../core/target/target.ts';
import { isSnapshot } from '../../../core/snapshot/checkpoints.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import type { FormatOptions } from '../../../core/snapshot/load.ts';
import type { SnapshotOptions } from '../../../core/snapshot/store.ts';
import type { Done } from '../../../core/snapshot/task.ts';
import { listMountEntries, type MountEntry } from '../../host/os/snapshot-mounts.ts';

/** The pause before a store is loaded again after an outage of the mirror. */
const RELOAD_DELAY_MS = 1000;

/** An event, or the layer's request for a larger store, which `answerSpaceRequests` must follow. */
export type SnapshotMessage = SnapshotEventData | { readonly kind: 'space-request' };

export interface TopDeviceOptions extends Pick<TargetEnvironment, 'clock' | 'allocate'> {
  /** Returns the size of the origin according to the superblock, or 0 if there is no store. */
  readonly getOriginSectors: () => number;
  readonly isMirrorFailed: () => boolean;
  readonly hasWritebackError: () => boolean;
  readonly isPreallocated: boolean;
  readonly onEvent: (message: SnapshotMessage) => void;
  /** Called when the size or the checkpoints have changed. */
  readonly onChange: () => void;
}

/**
 * What to do with the store when the device starts. `discard` opens it and deletes all checkpoints, unless one is held.
 * `distrust` keeps them, but counts every block as changed. `none` means that there is no store,
 * or that it has yet to be formatted.
 */
export type StoreStart = 'none' | 'open' | 'distrust' | 'discard';

/** Routes the I/O of a device's users, and owns the device's snapshot layer. */
export class TopDevice implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  layer: SnapshotLayer | null = null;
  /** Why the store could not be opened. All I/O then fails, because it would bypass the layer. */
  failure: SnapshotFailure | null = null;
  /** The number of snapshots that the layer had to drop since the device was started. */
  droppedCount = 0;
  private suspendable: SuspendableDevice;
  private options: TopDeviceOptions;
  private storeStart: StoreStart;
  /** The bios that wait for `release`, or null while bios pass. */
  private held: Bio[] | null;
  /** While true, `release` does nothing. Set for a volume that another host has taken over. */
  awaitsForwarder = false;
  /** True until the store that the device had at its start has been loaded, or has failed to load. */
  isLoading: boolean;
  /** The callbacks that wait for the layer to be loaded or formatted, or null if neither runs. */
  private waiters: (() => void)[] | null = null;
  private readonly spaceRequests: (() => void)[] = [];
  /** The time limit of each pause of the writes, by the ID of the snapshot that it waits for. */
  private readonly pauses = new Map<string, Timer>();
  private readonly pausedWrites: Bio[] = [];
  private reloadTimer: Timer | null = null;
  private mountEntries: readonly MountEntry[] = [];

  constructor(suspendable: SuspendableDevice, storeStart: StoreStart, options: TopDeviceOptions) {
    this.name = suspendable.name;
    this.loop = suspendable.loop;
    this.suspendable = suspendable;
    this.options = options;
    this.storeStart = storeStart;
    this.isLoading = storeStart !== 'none';
    this.held = this.isLoading ? [] : null;
  }

  /**
   * Puts another suspendable device under this one, after the previous one has stopped. Bios wait until
   * `start` or `release`.
   */
  replaceLower(
    suspendable: SuspendableDevice,
    storeStart: StoreStart,
    options: TopDeviceOptions,
  ): this {
    this.suspendable = suspendable;
    this.options = options;
    this.storeStart = storeStart;
    this.isLoading = storeStart !== 'none';
    this.layer = null;
    this.failure = null;
    this.droppedCount = 0;
    this.awaitsForwarder = false;
    this.hold();
    return this;
  }

  get sectors(): number {
    if (this.layer !== null) return this.layer.sectors;
    const originSectors = this.options.getOriginSectors();
    return originSectors > 0 ? originSectors : this.suspendable.sectors;
  }

  /** With a store, DISCARD may leave data in place, even if the layer has not been loaded yet. */
  get limits(): QueueLimits {
    if (this.layer !== null) return this.layer.limits;
    const { limits } = this.suspendable;
    return this.options.getOriginSectors() > 0 ? { ...limits, discardZeroes: false } : limits;
  }

  /** True while bios have to wait. The export then keeps requests from taking buffers. */
  get isSuspended(): boolean {
    return this.held !== null || this.suspendable.isSuspended;
  }

  get hasMirrorState(): boolean {
    return this.suspendable.hasMirrorState;
  }

  submit(bio: Bio): void {
    if (this.held !== null) this.held.push(bio);
    else if (this.pauses.size > 0 && isWriteOp(bio.op)) this.pausedWrites.push(bio);
    else if (this.failure !== null) {
      bio.error = ERRNO.EIO;
      this.loop.defer(bio);
    } else if (this.layer === null || this.bypassesLayer(bio, this.layer))
      this.suspendable.submit(bio);
    else this.layer.submit(bio);
  }

  /**
   * An empty bio is a FLUSH or the export's probe for the end of a suspension. The probe has to wait in
   * the suspendable device, whereas the layer would complete it at once. The layer gets only a FLUSH that
   * it can answer without the disks.
   */
  private bypassesLayer({ op, sectors }: Bio, layer: SnapshotLayer): boolean {
    if (sectors > 0) return false;
    return op !== REQ_OP.FLUSH || this.suspendable.isSuspended || !layer.isFlushed;
  }

  getAllocation(sector: number, sectors: number, extent: Extent): void {
    this.suspendable.getAllocation(sector, sectors, extent);
  }

  fetchAllocation(sector: number, sectors: number, done: FetchCallback): boolean {
    return this.suspendable.fetchAllocation(sector, sectors, done);
  }

  getMirrorState(sector: number, sectors: number, extent: Extent): void {
    this.suspendable.getMirrorState(sector, sectors, extent);
  }

  progress(): number {
    return this.suspendable.progress();
  }

  /** Begins to load the store, if there is one. Call this once the mirror has been started. */
  start(): void {
    if (this.storeStart === 'none') {
      this.release();
      return;
    }
    this.waiters = [];
    this.readMountEntries();
    SnapshotLayer.open(this.getLayerOptions(), (opened) => {
      if (!opened.ok) this.finishLoading(null, opened.failure);
      else if (this.storeStart !== 'open' && opened.value.checkpoints.length > 0)
        this.handleExternalWrite(opened.value);
      else this.finishLoading(opened.value, null);
    });
  }

  /** Drops or distrusts the checkpoints. A hold rules out the drop. */
  private handleExternalWrite(layer: SnapshotLayer): void {
    const isKept = this.storeStart === 'distrust' || layer.checkpoints.some(({ isHeld }) => isHeld);
    const done: Done<void> = (result) => {
      if (!result.ok) {
        layer.close(() => this.finishLoading(null, result.failure));
        return;
      }
      if (isKept) this.report({ kind: 'checkpoints-suspect', leg: null });
      else this.report({ kind: 'checkpoints-dropped', cause: 'external-write', leg: null });
      this.finishLoading(layer, null);
    };
    if (isKept) layer.markAllChanged(done);
    else layer.dropAll(done);
  }

  private finishLoading(layer: SnapshotLayer | null, failure: SnapshotFailure | null): void {
    this.layer = layer;
    this.failure = failure;
    this.isLoading = false;
    if (failure?.code === 'io-error')
      this.reloadTimer = this.options.clock.after(RELOAD_DELAY_MS, () => this.reload());
    this.release();
    this.settle();
  }

  /** Loads the store again. Bios keep failing meanwhile. */
  private reload(): void {
    if (this.suspendable.isSuspended)
      this.reloadTimer = this.options.clock.after(RELOAD_DELAY_MS, () => this.reload());
    else this.start();
  }

  /**
   * Writes an empty store behind the origin while clients keep running, and inserts the layer. The
   * suspendable device must not be suspended meanwhile.
   */
  format(format: FormatOptions, done: Done<void>): void {
    this.waiters = [];
    SnapshotLayer.format(this.getLayerOptions(), format, (result) => {
      if (!result.ok) {
        this.settle();
        done(result);
        return;
      }
      // Wait for the writes that have bypassed the layer, so that none overlaps a first snapshot.
      this.hold();
      this.suspendable.suspendIo({
        complete: () => {
          this.layer = result.value;
          this.suspendable.resumeIo();
          this.release();
          this.settle();
          done({ ok: true, value: undefined });
        },
      });
    });
  }

  /**
   * Takes out a layer without checkpoints. Unless the mirror then shrinks to the origin, the next snapshot
   * formats the store again.
   */
  removeLayer(layer: SnapshotLayer, deallocate: boolean, done: Done<void>): void {
    layer.retire(deallocate, (result) => {
      if (!result.ok) {
        done(result);
        return;
      }
      this.waiters ??= [];
      this.hold();
      layer.close(() => {
        this.finishLoading(null, null);
        done(result);
      });
    });
  }

  /** Tells the layer that the store has grown as far as it is going to. */
  answerSpaceRequests(): void {
    for (const done of this.spaceRequests.splice(0)) done();
  }

  /** Makes new bios wait until `release`. */
  hold(): void {
    this.held ??= [];
  }

  release(): void {
    if (this.awaitsForwarder) return;
    const { held } = this;
    this.held = null;
    for (const bio of held ?? []) this.submit(bio);
  }

  /** Makes new writes wait until `resumeWrites` is called with the same ID, or for `timeoutMs`. */
  pauseWrites(id: string, timeoutMs: number): void {
    this.pauses.set(
      id,
      this.options.clock.after(timeoutMs, () => void this.resumeWrites(id)),
    );
  }

  /** Ends a pause. Returns false if the pause has already ended. */
  resumeWrites(id: string): boolean {
    this.pauses.get(id)?.cancel();
    const wasPaused = this.pauses.delete(id);
    for (const bio of this.pausedWrites.splice(0)) this.submit(bio);
    return wasPaused;
  }

  /** Calls `done`, possibly at once, when the layer is neither being loaded nor formatted. */
  whenSettled(done: () => void): void {
    if (this.waiters === null) done();
    else this.waiters.push(done);
  }

  /** Closes the layer. The mirror must still be serving I/O. `done` may be called at once. */
  close(done: () => void): void {
    this.whenSettled(() => {
      this.reloadTimer?.cancel();
      if (this.layer === null) done();
      else this.layer.close(done);
    });
  }

  report(event: SnapshotEventData): void {
    if (event.kind === 'snapshot-dropped') this.droppedCount += 1;
    this.options.onEvent(event);
  }

  /** Returns the snapshots that `dmio snapshot mount` has mounted, oldest first. */
  listMounted(): Checkpoint[] {
    const names = this.readMountEntries().map(({ exportName }) => exportName);
    const snapshots = this.layer?.checkpoints.filter(isSnapshot) ?? [];
    return snapshots.filter(({ id }) => names.includes(`${this.name}@${id}`));
  }

  /** Returns the mounts for a status, where they are absent if there are none. */
  reportMounts(): { mounts?: SnapshotMount[] } {
    const mounts = this.listMounted().flatMap(({ id, name }) =>
      this.mountEntries
        .filter(({ exportName }) => exportName === `${this.name}@${id}`)
        .map(({ path }) => ({ snapshot: name, path })),
    );
    return mounts.length > 0 ? { mounts } : {};
  }

  /** Keeps the last result after an error, so that a lack of file descriptors costs no mounted snapshot. */
  private readMountEntries(): readonly MountEntry[] {
    try {
      this.mountEntries = listMountEntries();
    } catch (error) {
      if (!isSystemError(error)) throw error;
    }
    return this.mountEntries;
  }

  private settle(): void {
    const { waiters } = this;
    this.waiters = null;
    this.options.onChange();
    for (const waiter of waiters ?? []) waiter();
  }

  private getLayerOptions(): SnapshotOptions {
    const { clock, allocate = (bytes) => new Uint8Array(bytes), onChange } = this.options;
    return {
      lower: this.suspendable,
      originSectors: this.sectors,
      clock,
      allocateBytes: allocate,
      isPreallocated: this.options.isPreallocated,
      isLowerFailed: this.options.isMirrorFailed,
      hasWritebackError: this.options.hasWritebackError,
      randomU32: () => randomInt(2 ** 32),
      onEvent: (event) => this.report({ ...event, leg: null }),
      requestSpace: (done) => {
        this.spaceRequests.push(done);
        // The control thread takes no requests for a device that is still loading its store.
        if (this.isLoading) clock.after(0, () => this.answerSpaceRequests());
        else this.options.onEvent({ kind: 'space-request' });
      },
      onChange,
    };
  }
}
