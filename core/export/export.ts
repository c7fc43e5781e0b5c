/*
 * An export is a block device that the NBD server offers under a name. This module holds the state
 * that all connections to one export share. Each connection has its own `Session` (session.ts).
 *
 * The clients of an export can include mirrors on other hosts that use the export as a leg. Such a
 * client is called a writer, and identifies itself during the handshake (core/nbd/writer.ts).
 */

import { assert } from '../base/assert.ts';
import type { Clock } from '../base/ports.ts';
import { formatSnapshotDescription, type Checkpoint } from '../base/snapshots.ts';
import { sectorsToBytes, MAX_BYTES, PAGE_SIZE } from '../base/units.ts';
import type { BlockDevice } from '../block/device.ts';
import type { Extent } from '../block/extent.ts';
import { RangeLock } from '../block/range-lock.ts';
import type { DirtyBitmap } from '../nbd/directory.ts';
import { CONTEXT, LIMIT, TRANSMISSION_FLAG } from '../nbd/proto.ts';
import { encodeUtf8 } from '../base/utf8.ts';
import type { IoStats } from '../stats/io-stats.ts';
import type { ServedExport } from './served-export.ts';
import { ZeroingThrottle } from './bio-sizing.ts';
import { listDirtyBitmaps, SnapshotExports } from './snapshot-exports.ts';
import { Suspension } from './suspension.ts';
import type { NegotiatedOptions } from '../nbd/negotiated.ts';

/** Reports an invalid export definition. The message is written for the user. */
export class ExportError extends Error {
  override readonly name = 'ExportError';
}

export interface ExportOptions {
  readonly name: string;
  readonly device: BlockDevice;
  readonly readOnly?: boolean;
  readonly description?: string;
  /** Where to record request statistics. If omitted, none are recorded. */
  readonly metrics?: RequestMetrics;
  /** Returns the device's snapshot layer, or null while the device has none. */
  readonly getHistory?: (() => DeviceHistory | null) | undefined;
  /** For `DEVICE@...`, the export of the device. The two share their suspension and shutdown. */
  readonly parent?: Export;
  readonly snapshot?: Checkpoint;
}

export interface DeviceHistory {
  readonly checkpoints: readonly Checkpoint[];
  /** The device as an incoming transfer sees it. Its I/O fails at all other times. */
  readonly incoming: BlockDevice;
  find(ref: string): Checkpoint | undefined;
  openView(ref: string): BlockDevice | undefined;
  getChanges(
    from: Checkpoint,
    to: Checkpoint | null,
    sector: number,
    sectors: number,
    extent: Extent,
  ): void;
}

export interface RequestMetrics {
  readonly clock: Clock;
  readonly stats: IoStats;
}

/** The transmission flags that every export advertises, whatever its device supports natively. */
const CAPABILITIES =
  TRANSMISSION_FLAG.HAS_FLAGS |
  TRANSMISSION_FLAG.SEND_FLUSH |
  TRANSMISSION_FLAG.SEND_FUA |
  TRANSMISSION_FLAG.SEND_TRIM |
  TRANSMISSION_FLAG.SEND_WRITE_ZEROES |
  TRANSMISSION_FLAG.SEND_FAST_ZERO |
  TRANSMISSION_FLAG.SEND_CACHE |
  // Multiple connections are safe because nothing is cached per connection. All connections submit
  // to one device, which guarantees that a completed write is visible to every later read and that
  // a flush covers every completed write.
  TRANSMISSION_FLAG.CAN_MULTI_CONN;

/**
 * Names of the metadata contexts. A context's ID is its index plus 1, which BlockStatusHandler
 * relies on.
 */
const CONTEXT_NAMES = [CONTEXT.ALLOCATION, CONTEXT.MIRROR] as const;

/** A device that may be able to report the x-dmiod:mirror context. */
type MirrorStateDevice = BlockDevice & { readonly hasMirrorState?: boolean };

/**
 * A named device, with the write lock, counters and shutdown state that its connections share. A
 * device must have only one export, because the writes of two exports would not share a lock.
 *
 * @throws ExportError from the constructor if the name is empty, or if the name or description is
 *   not a valid NBD string.
 */
export class Export implements ServedExport {
  readonly name: string;
  describeSettings?: () => string;
  describeServer?: () => string;
  readonly device: BlockDevice;
  readonly metrics: RequestMetrics | null;
  readonly parent: Export | undefined;
  readonly snapshot: Checkpoint | undefined;
  readonly snapshots = new SnapshotExports<Export>(
    () => this.history?.checkpoints ?? [],
    (snapshot) => this.exportSnapshot(snapshot),
  );
  /** Locks the sectors that are being modified, so that overlapping writes run one at a time. */
  readonly writeLock = new RangeLock();
  /** Limits the size of the bios for large TRIM and WRITE_ZEROES requests. */
  readonly zeroing: ZeroingThrottle;
  readonly suspension: Suspension;
  /**
   * The number of sessions, including those whose client has disconnected with requests still in
   * flight.
   */
  connections = 0;
  /**
   * Maps each session with write access to its options. An entry remains until the session has closed
   * and all of its requests have completed.
   */
  readonly writers = new Map<object, NegotiatedOptions>();
  /** The activation that last took over the export in this process, or null. */
  owner: string | null = null;
  /** The number of requests that have started and not yet completed, including on snapshots. */
  requestsInFlight = 0;
  /** The number of bios at the device, except flushes, which access no data. */
  biosInFlight = 0;
  /**
   * Called each time `checkWritersGone` finds that no client is using the export.
   * Despite the name, this concerns all clients, not only mirrors.
   */
  onWritersGone: (() => void) | null = null;
  /**
   * Called when the shutdown begins, so that the device can stop delaying the requests in flight.
   */
  onShutdown: (() => void) | null = null;
  /** Returns true if another host has taken over the device, whose mirror then fails every bio. */
  isTakenOver = (): boolean => false;

  private readonly ownDescription: string;
  private readonly forcedReadOnly: boolean;
  private readonly getHistory: ExportOptions['getHistory'];
  private incomingExport: Export | undefined;
  private shutdown: Promise<void> | undefined;
  private shuttingDown = false;
  private onIdle: (() => void) | undefined;

  constructor(options: ExportOptions) {
    if (options.name === '') throw new ExportError('an export name must not be empty');
    this.name = checkNbdString('name', options.name);
    this.ownDescription = checkNbdString('description', options.description ?? '');
    this.device = options.device;
    this.parent = options.parent;
    this.snapshot = options.snapshot;
    this.getHistory = options.getHistory;
    this.suspension = options.parent?.suspension ?? new Suspension(options.device);
    this.metrics = options.metrics ?? null;
    this.zeroing = new ZeroingThrottle(this.metrics?.clock ?? null);
    this.forcedReadOnly = options.readOnly ?? false;
    assert(this.sizeBytes <= MAX_BYTES, 'an export larger than 2^53 - 1 bytes');
  }

  get description(): string {
    const end = this.snapshot ? this.parent?.describeSettings?.() : this.describeServer?.();
    return this.ownDescription + (end ?? '');
  }

  /**
   * True if clients may not write, because the export or the device is read-only. Like the size, this is
   * recomputed on every access, because a move replaces the device.
   */
  get readOnly(): boolean {
    return this.forcedReadOnly || this.device.limits.readOnly;
  }

  /**
   * The device's size rounded down to whole logical blocks, because a partial block could not be
   * read.
   */
  get sizeBytes(): number {
    const bytes = sectorsToBytes(this.device.sectors);
    return bytes - (bytes % this.device.limits.logicalBlockSize);
  }

  get contexts(): readonly string[] {
    const { hasMirrorState } = this.device as MirrorStateDevice;
    return hasMirrorState === true ? CONTEXT_NAMES : CONTEXT_NAMES.slice(0, 1);
  }

  get history(): DeviceHistory | null {
    return this.getHistory?.() ?? null;
  }

  get bitmaps(): readonly DirtyBitmap[] {
    return listDirtyBitmaps(this.history?.checkpoints ?? [], this.snapshot ?? null);
  }

  get incoming(): Export | undefined {
    const device = this.parent === undefined ? this.history?.incoming : undefined;
    this.incomingExport ??= device && new Export({ name: device.name, device, parent: this });
    return this.incomingExport;
  }

  /** Forgets the exports of the previous snapshot layer, after the device has been replaced. */
  resetHistory(): void {
    this.incomingExport = undefined;
    this.snapshots.refresh();
  }

  private exportSnapshot(snapshot: Checkpoint): Export {
    const device = this.history?.openView(snapshot.id);
    assert(device !== undefined, 'a listed snapshot cannot be opened');
    return new Export({
      name: `${this.name}@${snapshot.name}`,
      description: formatSnapshotDescription(snapshot),
      device,
      getHistory: this.getHistory,
      parent: this,
      snapshot,
    });
  }

  get transmissionFlags(): number {
    return this.readOnly ? CAPABILITIES | TRANSMISSION_FLAG.READ_ONLY : CAPABILITIES;
  }

  get logicalBlockBytes(): number {
    return this.device.limits.logicalBlockSize;
  }

  /**
   * The request size to advertise as preferred: the page size, or the logical block size if that is
   * larger.
   */
  get preferredBlockBytes(): number {
    return Math.max(PAGE_SIZE, this.device.limits.logicalBlockSize);
  }

  get isShuttingDown(): boolean {
    return this.shuttingDown || this.parent?.shuttingDown === true;
  }

  /**
   * Starts refusing new requests and calls `onShutdown`. The promise resolves when no request is in
   * flight. Repeated calls return the same promise.
   */
  beginShutdown(): Promise<void> {
    this.shutdown ??= new Promise((resolve) => {
      this.shutDown(resolve);
    });
    return this.shutdown;
  }

  /**
   * The callback form of `beginShutdown`, which may be called only once. `idle` runs when no
   * request is in flight, possibly before this method returns.
   */
  shutDown(idle: () => void): void {
    assert(!this.shuttingDown, 'an export was shut down twice');
    this.shuttingDown = true;
    this.onShutdown?.();
    if (this.requestsInFlight === 0) idle();
    else this.onIdle = idle;
  }

  handOver(activation: string): Promise<boolean> {
    return Promise.resolve(this.handOverSync(activation));
  }

  handOverSync(activation: string): boolean {
    this.owner = activation;
    return [...this.writers.values()].every((other) => other.activation === activation);
  }

  hasSession(sessionId: string): Promise<boolean> {
    return Promise.resolve(this.hasSessionSync(sessionId));
  }

  hasSessionSync(sessionId: string): boolean {
    return [...this.writers.values()].some((other) => other.sessionId === sessionId);
  }

  onClientConnected(): void {
    this.checkWritersGone();
    this.connections += 1;
  }

  checkWritersGone(): void {
    if (this.connections === 0) this.onWritersGone?.();
  }

  /** Counts a request as in flight. Must not be called once the shutdown has begun. */
  onRequestStarted(): void {
    assert(!this.isShuttingDown, 'a request was started after the shutdown began');
    this.requestsInFlight += 1;
    this.parent?.onRequestStarted();
  }

  onRequestCompleted(): void {
    assert(this.requestsInFlight > 0, 'more requests completed than were started');
    this.requestsInFlight -= 1;
    this.parent?.onRequestCompleted();
    if (this.requestsInFlight === 0 && this.onIdle !== undefined) this.onIdle();
  }
}

/**
 * Returns `text` if it is a valid NBD string: at most 4096 bytes of UTF-8 without NUL (NBD
 * specification, "Conventions"). `what` names the field in the error message.
 *
 * @throws ExportError if the text is invalid.
 */
function checkNbdString(what: string, text: string): string {
  const bytes = encodeUtf8(text);
  if (bytes === undefined || bytes.includes(0)) {
    throw new ExportError(`the ${what} of an export must be valid Unicode without NUL characters`);
  }
  if (bytes.length > LIMIT.STRING_BYTES) {
    throw new ExportError(`the ${what} of an export is longer than ${LIMIT.STRING_BYTES} bytes`);
  }
  return text;
}
