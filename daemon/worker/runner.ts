/** The control thread's end of a device that lives in a data-plane thread. */
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import type { Log } from '../../core/base/ports.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { ControlError, type ErrorCode } from '../../core/control/error.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { NegotiatedOptions } from '../../core/nbd/negotiated.ts';
import type { CallArgs, CallName, CallValue, ExportInfo } from '../runtime/rpc.ts';
import type { Runner, SwapPlan } from '../runtime/runner.ts';
import type { ClientFds } from '../net/socket-handoff.ts';
import type { FromWorker, ToWorker, WorkerCallResult, WorkerCall } from './messages.ts';
import type { FromWorkerLeg, ToWorkerLeg, WorkerTable } from './messages.ts';
import type { LowerDeviceInfo, DataThread } from '../legs/stack.ts';
import { closeClient } from '../uring/client-fds.ts';
import { pickThread, type DataPlaneThread, asDataPlaneThread } from './threads.ts';
import { parseTableText } from '../table/table.ts';

export interface WorkerRunnerOptions {
  readonly spec: WorkerTable;
  /** Where it has to live, because of what it stands on; null: anywhere. */
  readonly thread: DataThread | null;
  toWorkerTable(plan: SwapPlan): WorkerTable;
  readonly log: Log;
  onEvent(event: MirrorEvent): void;
  /** About the connections of a remote leg. */
  onLegMessage(message: FromWorkerLeg): void;
  /** A client of `connect` is gone. */
  onClosed(id: number, reason: string): void;
  /** The thread has ended although nobody asked it to: a broken promise of ours, in words. */
  onDeath(reason: string): void;
}

interface PendingCall {
  readonly resolve: (value: WorkerCallResult) => void;
  readonly reject: (error: unknown) => void;
}

export class WorkerRunner implements Runner {
  private exportInfo: ExportInfo;
  private readonly thread: DataPlaneThread;
  /** The device's number in its thread. */
  private readonly device: number;
  private readonly options: WorkerRunnerOptions;
  private readonly pending = new Map<number, PendingCall>();
  private lastCallId = 0;
  private isStopping = false;
  private isDead = false;

  private constructor(
    thread: DataPlaneThread,
    device: number,
    offer: ExportInfo,
    options: WorkerRunnerOptions,
  ) {
    this.thread = thread;
    this.device = device;
    this.exportInfo = offer;
    this.options = options;
  }

  /**
   * Makes the device in a thread of its own, or in one it shares.
   * @throws whatever making the device throws there
   */
  static start(options: WorkerRunnerOptions): Promise<WorkerRunner> {
    const isRemote = options.spec.legs.some(({ remote }) => remote !== null);
    const thread = asDataPlaneThread(options.thread) ?? pickThread(isRemote ? 'remote' : 'local');
    return new Promise((resolve, reject) => {
      let runner: WorkerRunner | undefined;
      const device = thread.addDevice(options.spec, {
        onMessage: (message) => {
          if (runner !== undefined) {
            runner.onMessage(message);
          } else if (message.kind === 'unfit') {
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

  /** As of the live table. */
  get offer(): ExportInfo {
    return this.exportInfo;
  }

  /** The mirror begins to heal and to record. */
  go(): void {
    this.post({ kind: 'go' });
  }

  /** Gives a client to the device; its descriptors are the thread's from now on. */
  connect(id: number, fds: ClientFds, earlyData: Uint8Array, agreement: NegotiatedOptions): void {
    if (this.isDead) closeClient(fds);
    else this.post({ kind: 'connect', id, fds, earlyData, agreement });
  }

  /** About the connections of a remote leg. */
  postToLeg(message: ToWorkerLeg): void {
    this.post(message);
  }

  hangUp(id: number): void {
    this.post({ kind: 'hang-up', id });
  }

  quiesce(id: number): void {
    this.post({ kind: 'stand-down', id });
  }

  drop(id: number, reason: string): void {
    this.post({ kind: 'drop', id, reason });
  }

  async call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>> {
    return (await this.request({ name: 'device', call: name, args })) as CallValue<C>;
  }

  async swap(plan: SwapPlan): Promise<void> {
    const next = this.options.toWorkerTable(plan);
    const { sizeBytes, logicalBlockBytes } = this.exportInfo;
    const nextBytes = sectorsToBytes(parseTableText(next.definition.table).sectors);
    // Who comes from now on reaches the thread behind the swap, which cannot see that he knows the old size.
    const advertisedBytes = Math.min(sizeBytes, nextBytes - (nextBytes % logicalBlockBytes));
    this.exportInfo = { ...this.exportInfo, sizeBytes: advertisedBytes };
    try {
      this.exportInfo = (await this.request({ name: 'swap', next })) as ExportInfo;
    } catch (error) {
      this.exportInfo = { ...this.exportInfo, sizeBytes };
      throw error;
    }
  }

  getLowerInfo(): LowerDeviceInfo {
    const { sectors, limits } = this.exportInfo;
    return {
      sectors,
      limits,
      device: null,
      placement: { thread: this.thread, number: this.device },
    };
  }

  async lend(isLent: boolean): Promise<void> {
    this.exportInfo = await this.call('lend', { isLent });
  }

  /** Requests get ESHUTDOWN from now on; fulfilled when none is with the device. */
  async shutDown(): Promise<void> {
    if (!this.isDead) await this.request({ name: 'shut-down' });
  }

  async drainAndStop(): Promise<number> {
    if (this.isDead) return ERRNO.EIO;
    assert(!this.isStopping, 'a device was stopped twice');
    this.isStopping = true;
    return (await this.request({ name: 'settle' })) as number;
  }

  async waitUntilIdle(): Promise<void> {
    if (this.isDead) return;
    // A thread that dies is off the legs, too.
    await this.request({ name: 'leave' }).catch(() => undefined);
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
        this.options.onClosed(message.id, message.reason);
        return;
      case 'leg-connect':
      case 'leg-fence':
        this.options.onLegMessage(message);
        return;
      case 'event':
        this.options.onEvent(message.event);
        return;
      case 'log':
        log[message.level](message.fields, message.message);
        return;
      case 'ready':
      case 'unfit':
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
