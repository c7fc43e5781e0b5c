/**
 * The control thread's proxy for a device that runs in an I/O thread. WorkerRunner turns method
 * calls into messages (messages.ts) for the WorkerDevice (device.ts), and turns the answers into
 * promises and callbacks.
 */
import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { ignore } from '../../../core/base/expected-errors.ts';
import type { Log } from '../../../core/base/ports.ts';
import { ControlError, isControlError, type ErrorCode } from '../../../core/control/error.ts';
import type { SnapshotMessage } from '../running-device/top-device.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import type { NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import type { CallArgs, CallName, CallValue, ExportInfo } from '../running-device/rpc.ts';
import type { Runner, BuildPlan } from '../running-device/runner.ts';
import { getSocketFd, type ClientSocket } from '../../nbd/server/socket-handoff.ts';
import type { RemoteSocket } from '../../nbd/remote/socket.ts';
import { close, dup } from '../../host/data-path/syscall.ts';
import type {
  FromWorker,
  ToWorker,
  WorkerCallResult,
  WorkerCall,
  FromWorkerLeg,
  ToWorkerLeg,
  WorkerDeviceSpec,
} from './messages.ts';
import { closeClient } from '../uring/client-socket.ts';
import { pickThread, type DataPlaneThread } from './threads.ts';
import type { LinkHandoffTarget } from '../../nbd/remote/leg.ts';

export interface WorkerRunnerOptions {
  readonly spec: WorkerDeviceSpec;
  /** Converts the argument of `replace` to the form that can be sent to the thread. */
  toWorkerSpec(plan: BuildPlan): WorkerDeviceSpec;
  /** Called when the thread has built the device of `Runner.replace`. */
  onReplaced(plan: BuildPlan): void;
  readonly log: Log;
  onEvent(event: MirrorEvent): void;
  onSnapshotEvent(event: SnapshotMessage): void;
  /**
   * Called when a leg that is an NBD export needs a new connection, or needs a lost connection
   * fenced, which means making sure that the connection's writes can no longer take effect.
   */
  onLegMessage(message: FromWorkerLeg): void;
  /** Called when a client that was passed to `connect` has been closed. */
  onClosed(id: number, reason: string, byRequest: boolean): void;
  onErrorReply(id: number): void;
  /**
   * Called if the I/O thread exits unexpectedly, unless `drainAndStop` has been called. `reason`
   * describes the error.
   */
  onDeath(reason: string): void;
}

interface PendingCall {
  readonly resolve: (value: WorkerCallResult) => void;
  readonly reject: (error: unknown) => void;
}

/** Implements Runner (daemon/engine/running-device/runner.ts) by exchanging messages with an I/O thread. */
export class WorkerRunner implements Runner {
  private currentExportInfo: ExportInfo;
  private readonly thread: DataPlaneThread;
  private readonly device: number;
  private readonly options: WorkerRunnerOptions;
  private readonly pending = new Map<number, PendingCall>();
  private lastCallId = 0;
  private isStopping = false;
  /**
   * True once the thread has died or the device has been removed. Messages are then discarded, and
   * calls are rejected.
   */
  private isDead = false;

  private constructor(
    thread: DataPlaneThread,
    device: number,
    exportInfo: ExportInfo,
    options: WorkerRunnerOptions,
  ) {
    this.thread = thread;
    this.device = device;
    this.currentExportInfo = exportInfo;
    this.options = options;
  }

  /**
   * Builds the device in a thread from the pool, and resolves when the
   * device is ready.
   * @throws ControlError if the device cannot be built, or if the thread fails first.
   */
  static start(options: WorkerRunnerOptions): Promise<WorkerRunner> {
    const isRemote = options.spec.legs.some(({ remote }) => remote !== null);
    const thread = pickThread(isRemote ? 'remote' : 'local');
    return new Promise((resolve, reject) => {
      let runner: WorkerRunner | undefined;
      const device = thread.addDevice(options.spec, {
        onMessage: (message) => {
          if (runner !== undefined) {
            runner.onMessage(message);
          } else if (message.kind === 'build-failed') {
            thread.removeDevice(device);
            reject(new ControlError(message.code as ErrorCode, message.reason, message.refusal));
          } else if (message.kind === 'log') {
            options.log[message.level](message.fields, message.message);
          } else {
            assert(message.kind === 'ready', 'the I/O thread sent a message before it was ready');
            runner = new WorkerRunner(thread, device, message.exportInfo, options);
            resolve(runner);
          }
        },
        onThreadDied: (reason) => {
          if (runner !== undefined) runner.onThreadDied(reason);
          else
            reject(new ControlError('io', `cannot start the I/O thread of the device: ${reason}`));
        },
      });
    });
  }

  get exportInfo(): ExportInfo {
    return this.currentExportInfo;
  }

  /** Starts the background work of a mirror, such as resync and metadata updates. */
  start(): void {
    this.post({ kind: 'start-mirror' });
  }

  /**
   * Hands the client `id` to the device. `earlyData` holds request bytes that were already
   * received, and `agreement` holds the negotiated options. The I/O thread takes ownership of
   * `socket`. If the thread is dead, this method closes `socket` instead.
   */
  connect(
    id: number,
    socket: ClientSocket,
    earlyData: Uint8Array,
    agreement: NegotiatedOptions,
    snapshotId: string | null = null,
  ): void {
    if (this.isDead) closeClient(socket.fd);
    else this.post({ kind: 'connect', id, socket, earlyData, agreement, snapshotId });
  }

  postToLeg(message: ToWorkerLeg): void {
    this.post(message);
  }

  /** Resolves when the I/O thread no longer refers to the descriptors of a remote leg, or has exited. */
  async closeLeg(id: number): Promise<void> {
    this.post({ kind: 'leg-closed', id });
    await this.request({ name: 'submit' }).catch(ignore(isControlError));
  }

  /**
   * Stops reading from a client, and closes the connection after answering the accepted requests.
   */
  hangUp(id: number): void {
    this.post({ kind: 'hang-up', id });
  }

  quiesce(id: number): void {
    this.post({ kind: 'quiesce', id });
  }

  drop(id: number, reason: string): void {
    this.post({ kind: 'drop', id, reason });
  }

  /**
   * Runs the management call `name` (daemon/engine/running-device/rpc.ts) in the I/O thread and returns its
   * result.
   * @throws ControlError if the device refuses the call or the thread has died.
   */
  async call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>> {
    return (await this.request({ name: 'device', call: name, args })) as CallValue<C>;
  }

  async replace(plan: BuildPlan): Promise<void> {
    const next = this.options.toWorkerSpec(plan);
    this.currentExportInfo = (await this.request({ name: 'replace', next })) as ExportInfo;
    this.options.onReplaced(plan);
  }

  async forward(socket: RemoteSocket): Promise<string> {
    const fd = dup(getSocketFd(socket.socket) ?? -1);
    socket.destroy();
    if (fd < 0) return 'the connection cannot be passed to the I/O thread';
    const tls = socket.retainTls();
    try {
      return (await this.request({ name: 'forward', fd, tls: tls?.handle })) as string;
    } finally {
      close(fd);
      tls?.release();
    }
  }

  async shutDown(): Promise<void> {
    if (!this.isDead) await this.request({ name: 'shut-down' });
  }

  /**
   * Flushes the device, marks a mirror clean, and drops all clients. Returns 0 or an errno, which
   * is EIO if the thread has already died. Rejects if the thread dies during the call. Call this
   * only once.
   */
  async drainAndStop(): Promise<number> {
    if (this.isDead) return ERRNO.EIO;
    assert(!this.isStopping, 'a device was stopped twice');
    this.isStopping = true;
    return (await this.request({ name: 'stop' })) as number;
  }

  /**
   * Waits until the legs have no I/O in flight and may be closed, then removes the device from its
   * thread.
   */
  async waitUntilIdle(): Promise<void> {
    if (this.isDead) return;
    // Ignore a failure of the `remove` request, because a thread that has died no longer uses the
    // legs either.
    await this.request({ name: 'remove' }).catch(ignore(isControlError));
    this.isDead = true;
    this.thread.removeDevice(this.device);
  }

  private request(call: WorkerCall): Promise<WorkerCallResult> {
    if (this.isDead) {
      return Promise.reject(new ControlError('io', 'the I/O thread of the device has exited'));
    }
    this.lastCallId += 1;
    const id = this.lastCallId;
    return new Promise((resolve, reject) => {
      this.pending.set(id, { resolve, reject });
      this.post({ kind: 'call', id, call });
    });
  }

  private post(message: ToWorker): void {
    if (!this.isDead) this.thread.postToDevice(this.device, message);
  }

  private onMessage(message: FromWorker): void {
    const { log } = this.options;
    switch (message.kind) {
      case 'answer':
        this.takePending(message.id)?.resolve(message.value);
        return;
      case 'refused':
        this.takePending(message.id)?.reject(
          new ControlError(message.code as ErrorCode, message.reason, message.refusal),
        );
        return;
      case 'closed':
        this.options.onClosed(message.id, message.reason, message.byRequest === true);
        return;
      case 'error-reply':
        this.options.onErrorReply(message.id);
        return;
      case 'leg-connect':
      case 'leg-fence':
        this.options.onLegMessage(message);
        return;
      case 'event':
        this.options.onEvent(message.event);
        return;
      case 'snapshot-event':
        this.options.onSnapshotEvent(message.event);
        return;
      case 'export-changed':
        this.currentExportInfo = message.exportInfo;
        return;
      case 'log':
        log[message.level](message.fields, message.message);
        return;
      case 'ready':
      case 'build-failed':
        assert(false, 'the I/O thread reported ready twice');
    }
  }

  private takePending(id: number): PendingCall | undefined {
    const pending = this.pending.get(id);
    this.pending.delete(id);
    return pending;
  }

  private onThreadDied(reason: string): void {
    this.isDead = true;
    const error = new ControlError('io', 'the I/O thread of the device has exited');
    for (const { reject } of this.pending.values()) reject(error);
    this.pending.clear();
    if (!this.isStopping) this.options.onDeath(reason);
  }
}

// Hands the connections of a remote leg to the worker thread that runs the leg's device.
//
// The main thread connects and completes the NBD handshake. The worker then receives a duplicate of
// the socket's file descriptor and performs all further I/O through io_uring.

/**
 * Returns an object that forwards the connections and state changes of leg `id` to the worker, as
 * messages through `runner`:
 *
 * - `take` duplicates the socket's descriptor, destroys the socket, and sends the duplicate with
 *   the negotiated options (`facts`). It returns the duplicate, which the main thread must
 *   eventually close, or undefined if the socket is closed or no descriptor is free.
 * - `onFenced` reports that the writes of the slot's lost connection can no longer take effect, so
 *   that the worker may resend that connection's unanswered requests.
 * - `onRejected` fails the leg permanently because the export has changed incompatibly or another
 *   host has taken it over. `isTruncated` means that the export has become smaller.
 * - `onGrown` reports the export's new size in sectors.
 * - `reconnectAll` asks the worker to replace all connections once the leg is idle.
 * - `onClosed` reports that the worker must no longer use the leg's connections.
 */
export function createLinkHandoff(id: number, runner: WorkerRunner): LinkHandoffTarget {
  return {
    take: (slot, socket, serverInfo) => {
      const fd = getSocketFd(socket.socket);
      if (fd === undefined) return undefined;
      const copy = dup(fd);
      socket.destroy();
      // Give up this connection if dup(2) fails because the process has no free file descriptor.
      // The leg keeps reconnecting.
      if (copy < 0) return undefined;
      const { isStructured, allocationId = null, verifier } = serverInfo;
      runner.postToLeg({
        kind: 'leg-link',
        id,
        slot,
        fd: copy,
        tls: socket.tls?.session.handle,
        isStructured,
        allocationId,
        verifier,
      });
      return copy;
    },
    onFenced: (slot) => runner.postToLeg({ kind: 'leg-fenced', id, slot }),
    onRejected: (reason, isTruncated) =>
      runner.postToLeg({ kind: 'leg-refused', id, reason, isTruncated }),
    onGrown: (sectors) => runner.postToLeg({ kind: 'leg-grown', id, sectors }),
    reconnectAll: () => runner.postToLeg({ kind: 'leg-reconnect', id }),
    onClosed: () => runner.closeLeg(id),
  };
}
