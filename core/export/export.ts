import { assert } from '../base/assert.ts';
import type { Clock } from '../base/ports.ts';
import { sectorsToBytes, MAX_BYTES, PAGE_SIZE } from '../base/units.ts';
import type { BlockDevice } from '../block/device.ts';
import { RangeLock } from '../block/range-lock.ts';
import { CONTEXT, LIMIT, TRANSMISSION_FLAG } from '../nbd/proto.ts';
import { encodeUtf8 } from '../base/utf8.ts';
import type { IoStats } from '../stats/io-stats.ts';
import type { ServedExport } from './served-export.ts';
import { ZeroingThrottle } from './bio-sizing.ts';
import { Suspension } from './suspension.ts';

/** An export that cannot be: one sentence for the user. */
export class ExportError extends Error {
  override readonly name = 'ExportError';
}

export interface ExportOptions {
  readonly name: string;
  readonly device: BlockDevice;
  readonly readOnly?: boolean;
  readonly description?: string;
  /** Where requests are counted; without it they are not. */
  readonly metrics?: RequestMetrics;
}

/** Counts what clients ask and how long it takes. */
export interface RequestMetrics {
  readonly clock: Clock;
  readonly stats: IoStats;
}

const CAPABILITIES =
  TRANSMISSION_FLAG.HAS_FLAGS |
  TRANSMISSION_FLAG.SEND_FLUSH |
  TRANSMISSION_FLAG.SEND_FUA |
  TRANSMISSION_FLAG.SEND_TRIM |
  TRANSMISSION_FLAG.SEND_WRITE_ZEROES |
  TRANSMISSION_FLAG.SEND_FAST_ZERO |
  TRANSMISSION_FLAG.SEND_CACHE |
  // True, because nothing is kept per connection: all submit to one device, whose contract is that
  // an ended write is visible to every later read and a flush covers every ended write.
  TRANSMISSION_FLAG.CAN_MULTI_CONN;

/** Ids are places counted from 1; BlockStatusHandler knows what each means. */
const CONTEXT_NAMES = [CONTEXT.ALLOCATION, CONTEXT.MIRROR] as const;

/** A device that may have a mirror's state to show. */
type MirrorStateDevice = BlockDevice & { readonly hasMirrorState?: boolean };

/**
 * A device under a name, shared by all its connections. What must be one for all of them lives
 * here: the lock that keeps read-modify-write apart from other writes, the counts, the shutdown.
 */
export class Export implements ServedExport {
  readonly name: string;
  readonly description: string;
  readonly device: BlockDevice;
  readonly metrics: RequestMetrics | null;
  /** Sectors being written. Aligned writes share; read-modify-write excludes all others. */
  readonly writeLock = new RangeLock();
  readonly zeroing: ZeroingThrottle;
  readonly suspension: Suspension;
  /** Sessions in transmission, also those whose client is gone while its requests still run. */
  connections = 0;
  /** The sessions of mirrors, until nothing is left of their requests: the id of each one's writer. */
  readonly writers = new Map<object, string>();
  /** Requests handed to the device and not yet ended. */
  requestsInFlight = 0;
  /** Another device stands on this one: clients may only read. */
  isStackedOn = false;
  /** Whoever has written here is gone. Called whenever that is looked at. */
  onWritersGone: (() => void) | null = null;
  /** Clients are being sent away: what they asked for has to end soon. */
  onShutdown: (() => void) | null = null;

  private readonly forcedReadOnly: boolean;
  private shutdown: Promise<void> | undefined;
  private shuttingDown = false;
  private onIdle: (() => void) | undefined;

  constructor(options: ExportOptions) {
    if (options.name === '') throw new ExportError('an export name must not be empty');
    this.name = checkNbdString('name', options.name);
    this.description = checkNbdString('description', options.description ?? '');
    this.device = options.device;
    this.suspension = new Suspension(options.device);
    this.metrics = options.metrics ?? null;
    this.zeroing = new ZeroingThrottle(this.metrics?.clock ?? null);
    this.forcedReadOnly = options.readOnly ?? false;
    assert(this.sizeBytes <= MAX_BYTES, 'an export larger than 2^53 - 1 bytes');
  }

  /** Asked anew each time: a table may be reloaded with other limits or another length. */
  get readOnly(): boolean {
    return this.forcedReadOnly || this.isStackedOn || this.device.limits.readOnly;
  }

  /** Whole logical blocks only: a part of a block at the end could not be read back. */
  get sizeBytes(): number {
    const bytes = sectorsToBytes(this.device.sectors);
    return bytes - (bytes % this.device.limits.logicalBlockSize);
  }

  get contexts(): readonly string[] {
    const { hasMirrorState } = this.device as MirrorStateDevice;
    return hasMirrorState === true ? CONTEXT_NAMES : CONTEXT_NAMES.slice(0, 1);
  }

  get transmissionFlags(): number {
    return this.readOnly ? CAPABILITIES | TRANSMISSION_FLAG.READ_ONLY : CAPABILITIES;
  }

  get logicalBlockBytes(): number {
    return this.device.limits.logicalBlockSize;
  }

  get preferredBlockBytes(): number {
    return Math.max(PAGE_SIZE, this.device.limits.logicalBlockSize);
  }

  get isShuttingDown(): boolean {
    return this.shuttingDown;
  }

  beginShutdown(): Promise<void> {
    this.shutdown ??= new Promise((resolve) => {
      this.shutDown(resolve);
    });
    return this.shutdown;
  }

  /** The same for who cannot wait for promises; once. `idle` may be called from inside. */
  shutDown(idle: () => void): void {
    assert(!this.shuttingDown, 'an export was shut down twice');
    this.shuttingDown = true;
    this.onShutdown?.();
    if (this.requestsInFlight === 0) idle();
    else this.onIdle = idle;
  }

  hasOtherWriter(id: string): Promise<boolean> {
    return Promise.resolve(this.hasOtherWriterSync(id));
  }

  /** The same for who cannot wait for promises. */
  hasOtherWriterSync(id: string): boolean {
    return [...this.writers.values()].some((other) => other !== id);
  }

  /** A session begins. */
  onClientConnected(): void {
    this.checkWritersGone();
    this.connections += 1;
  }

  checkWritersGone(): void {
    if (this.connections === 0 && !this.isStackedOn) this.onWritersGone?.();
  }

  onRequestStarted(): void {
    assert(!this.isShuttingDown, 'a request was started after the shutdown began');
    this.requestsInFlight += 1;
  }

  onRequestCompleted(): void {
    assert(this.requestsInFlight > 0, 'more requests completed than were started');
    this.requestsInFlight -= 1;
    if (this.requestsInFlight === 0 && this.onIdle !== undefined) this.onIdle();
  }
}

/** proto.md "Conventions": strings are UTF-8 without NUL, of at most 4096 bytes. */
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
