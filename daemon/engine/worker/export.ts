/**
 * Represents, in the control thread, the NBD export of a device that runs in an I/O thread. The
 * control thread performs the NBD handshake, and then hands the client's socket to the I/O
 * thread through this module.
 */
import {
  formatSnapshotDescription,
  INCOMING_NAME,
  type Checkpoint,
} from '../../../core/base/snapshots.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { listDirtyBitmaps, SnapshotExports } from '../../../core/export/snapshot-exports.ts';
import type { DirtyBitmap } from '../../../core/nbd/directory.ts';
import { CONTEXT, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import type { NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import {
  THREAD_FAILED_REASON,
  type ClientSocket,
  type HandoffTarget,
  type HandedOffClient,
} from '../../nbd/server/socket-handoff.ts';
import { closeClient } from '../uring/client-socket.ts';
import { dup } from '../../host/data-path/syscall.ts';
import type { WorkerRunner } from './runner.ts';
import type { ExportInfo } from '../running-device/rpc.ts';

interface WorkerClient {
  /** The duplicated descriptor. The I/O thread closes it, unless that thread dies first. */
  readonly fd: number;
  readonly onClosed: (reason: string, byRequest: boolean) => void;
  readonly onErrorReply: () => void;
  readonly view: View;
}

/** What a client has opened: a snapshot, `DEVICE@incoming`, or the device itself (null). */
type View = Checkpoint | typeof INCOMING_NAME | null;

/**
 * Tracks the clients of an export, and forwards operations to the I/O thread through a
 * WorkerRunner.
 */
export class WorkerExport implements HandoffTarget {
  readonly name: string;
  describeServer?: () => string;
  describeSettings?: () => string;
  readonly snapshots = new SnapshotExports<WorkerChildExport>(
    () => this.checkpoints,
    (snapshot) => new WorkerChildExport(this, snapshot),
  );
  private readonly runner: WorkerRunner;
  private readonly clients = new Map<number, WorkerClient>();
  private lastClientId = 0;
  private shutdown: Promise<void> | undefined;
  private isIdle = false;
  private isDead = false;

  constructor(name: string, runner: WorkerRunner) {
    this.name = name;
    this.runner = runner;
  }

  get description(): string {
    return this.describeServer?.() ?? '';
  }

  /** The properties are not cached, because a resize or a move can change them. */
  private get info(): ExportInfo {
    return this.runner.exportInfo;
  }

  get sizeBytes(): number {
    return this.info.sizeBytes;
  }

  get readOnly(): boolean {
    return this.info.readOnly;
  }

  get transmissionFlags(): number {
    return this.info.transmissionFlags;
  }

  get logicalBlockBytes(): number {
    return this.info.logicalBlockBytes;
  }

  get preferredBlockBytes(): number {
    return this.info.preferredBlockBytes;
  }

  get contexts(): readonly string[] {
    return this.info.contexts;
  }

  get connections(): number {
    return this.countClients(null);
  }

  get checkpoints(): readonly Checkpoint[] {
    return this.info.checkpoints;
  }

  get bitmaps(): readonly DirtyBitmap[] {
    return listDirtyBitmaps(this.checkpoints, null);
  }

  get incoming(): HandoffTarget {
    return new WorkerChildExport(this, undefined);
  }

  countClients(view: View): number {
    const getKey = (entry: View) => (entry === INCOMING_NAME ? entry : entry?.era);
    return [...this.clients.values()].filter((client) => getKey(client.view) === getKey(view))
      .length;
  }

  /**
   * Returns 0 once `beginShutdown` has finished or the I/O thread has died. Until then returns 1,
   * meaning "possibly some", because the control thread cannot count the requests. Even an export
   * without clients may still have requests in flight.
   */
  get requestsInFlight(): number {
    return this.isIdle ? 0 : 1;
  }

  get isShuttingDown(): boolean {
    return this.shutdown !== undefined;
  }

  /**
   * Makes new requests fail with ESHUTDOWN. Resolves when the device has no client request in
   * flight.
   */
  beginShutdown(): Promise<void> {
    this.shutdown ??= this.runner.shutDown().then(() => {
      this.isIdle = true;
    });
    return this.shutdown;
  }

  hasSession(sessionId: string): Promise<boolean> {
    return this.runner.call('has-session', { sessionId });
  }

  handOver(activation: string): Promise<boolean> {
    return this.runner.call('hand-over', { activation });
  }

  /**
   * Hands a client to the I/O thread after the handshake, and returns a handle for disconnecting
   * the client. The thread gets a duplicate of `socket`, so the caller still closes the original.
   * `earlyData` holds request bytes that were already received, and `agreement` holds the
   * negotiated options. Returns undefined if the socket cannot be duplicated. If the thread
   * has died, a handle is still returned, and `onClosed` is called soon afterward.
   */
  take(
    socket: ClientSocket,
    earlyData: Uint8Array,
    agreement: NegotiatedOptions,
    onClosed: (reason: string, byRequest: boolean) => void,
    onErrorReply: () => void,
    view: View = null,
  ): HandedOffClient | undefined {
    const fd = dup(socket.fd);
    if (fd < 0) return undefined;
    this.lastClientId += 1;
    const id = this.lastClientId;
    this.clients.set(id, { fd, onClosed, onErrorReply, view });
    const ref = view === INCOMING_NAME ? view : (view?.id ?? null);
    this.runner.connect(id, { ...socket, fd }, earlyData, agreement, ref);
    // If the I/O thread is dead, report the client as closed from here, because the thread cannot
    // do so. The runner has already closed the socket.
    if (this.isDead) setImmediate(() => this.onClientClosed(id, THREAD_FAILED_REASON));
    return {
      hangUp: () => this.runner.hangUp(id),
      quiesce: () => this.runner.quiesce(id),
      drop: (reason) => this.runner.drop(id, reason),
      fd,
    };
  }

  onErrorReply(id: number): void {
    this.clients.get(id)?.onErrorReply();
  }

  onClientClosed(id: number, reason: string, byRequest = false): void {
    const client = this.clients.get(id);
    this.clients.delete(id);
    client?.onClosed(reason, byRequest);
  }

  /**
   * Marks the export as dead and idle after the I/O thread has died, closes the remaining clients
   * and calls their `onClosed` callbacks. Closing their descriptors is safe: a failing thread
   * closes and reports every client that it has received, so the remaining clients never reached
   * the thread.
   */
  onWorkerDied(): void {
    this.isIdle = true;
    this.isDead = true;
    for (const [id, { fd }] of [...this.clients]) {
      closeClient(fd);
      this.onClientClosed(id, THREAD_FAILED_REASON);
    }
  }
}

/**
 * The export of a snapshot, or `DEVICE@incoming` if `snapshot` is undefined. Its clients and its
 * shutdown are managed by the device's export.
 */
class WorkerChildExport implements HandoffTarget {
  readonly name: string;
  readonly sizeBytes: number;
  readonly transmissionFlags: number;
  readonly logicalBlockBytes: number;
  readonly preferredBlockBytes: number;
  readonly readOnly: boolean;
  readonly contexts = [CONTEXT.ALLOCATION];
  readonly parent: WorkerExport;
  readonly snapshot: Checkpoint | undefined;

  constructor(parent: WorkerExport, snapshot: Checkpoint | undefined) {
    this.parent = parent;
    this.snapshot = snapshot;
    this.name = `${parent.name}@${snapshot?.name ?? INCOMING_NAME}`;
    this.readOnly = snapshot !== undefined;
    this.transmissionFlags =
      parent.transmissionFlags | (snapshot ? TRANSMISSION_FLAG.READ_ONLY : 0);
    this.logicalBlockBytes = parent.logicalBlockBytes;
    this.preferredBlockBytes = parent.preferredBlockBytes;
    const bytes = snapshot ? sectorsToBytes(snapshot.sectors) : parent.sizeBytes;
    this.sizeBytes = bytes - (bytes % this.logicalBlockBytes);
  }

  get description(): string {
    const { snapshot, parent } = this;
    return snapshot
      ? formatSnapshotDescription(snapshot) + (parent.describeSettings?.() ?? '')
      : '';
  }

  get bitmaps(): readonly DirtyBitmap[] {
    return this.snapshot ? listDirtyBitmaps(this.parent.checkpoints, this.snapshot) : [];
  }

  get connections(): number {
    return this.parent.countClients(this.snapshot ?? INCOMING_NAME);
  }

  get requestsInFlight(): number {
    return this.parent.requestsInFlight;
  }

  get isShuttingDown(): boolean {
    return this.parent.isShuttingDown;
  }

  beginShutdown(): Promise<void> {
    return this.parent.beginShutdown();
  }

  hasSession(sessionId: string): Promise<boolean> {
    return this.parent.hasSession(sessionId);
  }

  /** A snapshot has no writers that a takeover would have to wait for. */
  handOver(): Promise<boolean> {
    return Promise.resolve(true);
  }

  take(...args: Parameters<HandoffTarget['take']>): HandedOffClient | undefined {
    return this.parent.take(...args, this.snapshot ?? INCOMING_NAME);
  }
}
