/** The control thread's end of a device that lives in a data-plane thread. */
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import type { Log } from '../../core/base/ports.ts';
import { bytesOfSectors } from '../../core/base/units.ts';
import { ControlError, type ErrorCode } from '../../core/control/error.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { Agreement } from '../../core/nbd/negotiated.ts';
import type { CallArgs, CallName, CallValue, ExportFacts } from '../runtime/rpc.ts';
import type { Runner, SwapPlan } from '../runtime/runner.ts';
import type { ClientFds } from '../net/socket-handoff.ts';
import type { FromWorker, ToWorker, WorkerAnswer, WorkerCall } from './messages.ts';
import type { FromWorkerLeg, ToWorkerLeg, WorkerTable } from './messages.ts';
import type { Below, DataThread } from '../legs/stack.ts';
import { closeClient } from '../uring/client-fds.ts';
import { threadForDevice, type PlaneThread, planeThread } from './threads.ts';
import { readTable } from '../table/table.ts';

export interface WorkerHostOptions {
  readonly start: WorkerTable;
  /** Where it has to live, because of what it stands on; null: anywhere. */
  readonly thread: DataThread | null;
  tableOf(plan: SwapPlan): WorkerTable;
  readonly log: Log;
  onEvent(event: MirrorEvent): void;
  /** About the connections of a remote leg. */
  onLeg(message: FromWorkerLeg): void;
  /** A client of `connect` is gone. */
  onClosed(id: number, why: string): void;
  /** The thread has ended although nobody asked it to: a broken promise of ours, in words. */
  onDeath(why: string): void;
}

interface Waiting {
  readonly resolve: (value: WorkerAnswer) => void;
  readonly reject: (error: unknown) => void;
}

export class WorkerHost implements Runner {
  private facts: ExportFacts;
  private readonly thread: PlaneThread;
  /** The device's number in its thread. */
  private readonly device: number;
  private readonly options: WorkerHostOptions;
  private readonly waiting = new Map<number, Waiting>();
  private calls = 0;
  private settled = false;
  private dead = false;

  private constructor(
    thread: PlaneThread,
    device: number,
    offer: ExportFacts,
    options: WorkerHostOptions,
  ) {
    this.thread = thread;
    this.device = device;
    this.facts = offer;
    this.options = options;
  }

  /**
   * Makes the device in a thread of its own, or in one it shares.
   * @throws whatever making the device throws there
   */
  static start(options: WorkerHostOptions): Promise<WorkerHost> {
    const isRemote = options.start.legs.some(({ remote }) => remote !== null);
    const thread = planeThread(options.thread) ?? threadForDevice(isRemote ? 'remote' : 'local');
    return new Promise((resolve, reject) => {
      let host: WorkerHost | undefined;
      const device = thread.add(options.start, {
        heard: (message) => {
          if (host !== undefined) {
            host.heard(message);
          } else if (message.kind === 'unfit') {
            thread.release(device);
            reject(new ControlError(message.code as ErrorCode, message.why, message.refusal));
          } else if (message.kind === 'log') {
            options.log[message.level](message.fields, message.message);
          } else {
            assert(message.kind === 'ready', 'the I/O thread sent a message before it was ready');
            host = new WorkerHost(thread, device, message.offer, options);
            resolve(host);
          }
        },
        threadDied: (why) => {
          if (host !== undefined) host.died(why);
          else reject(new ControlError('io', `cannot start the I/O thread of the device: ${why}`));
        },
      });
    });
  }

  /** As of the live table. */
  get offer(): ExportFacts {
    return this.facts;
  }

  /** The mirror begins to heal and to record. */
  go(): void {
    this.say({ kind: 'go' });
  }

  /** Gives a client to the device; its descriptors are the thread's from now on. */
  connect(id: number, fds: ClientFds, early: Uint8Array, agreed: Agreement): void {
    if (this.dead) closeClient(fds);
    else this.say({ kind: 'connect', id, fds, early, agreed });
  }

  /** About the connections of a remote leg. */
  tellLeg(message: ToWorkerLeg): void {
    this.say(message);
  }

  hangUp(id: number): void {
    this.say({ kind: 'hang-up', id });
  }

  standDown(id: number): void {
    this.say({ kind: 'stand-down', id });
  }

  drop(id: number, why: string): void {
    this.say({ kind: 'drop', id, why });
  }

  async call<C extends CallName>(name: C, args: CallArgs<C>): Promise<CallValue<C>> {
    return (await this.ask({ name: 'device', call: name, args })) as CallValue<C>;
  }

  async swap(plan: SwapPlan): Promise<void> {
    const next = this.options.tableOf(plan);
    const { sizeBytes, logicalBlockBytes } = this.facts;
    const nextBytes = bytesOfSectors(readTable(next.definition.table).sectors);
    // Who comes from now on reaches the thread behind the swap, which cannot see that he knows the old size.
    const toldBytes = Math.min(sizeBytes, nextBytes - (nextBytes % logicalBlockBytes));
    this.facts = { ...this.facts, sizeBytes: toldBytes };
    try {
      this.facts = (await this.ask({ name: 'swap', next })) as ExportFacts;
    } catch (error) {
      this.facts = { ...this.facts, sizeBytes };
      throw error;
    }
  }

  below(): Below {
    const { sectors, limits } = this.facts;
    return { sectors, limits, device: null, place: { thread: this.thread, number: this.device } };
  }

  async lend(isLent: boolean): Promise<void> {
    this.facts = await this.call('lend', { isLent });
  }

  /** Requests get ESHUTDOWN from now on; fulfilled when none is with the device. */
  async shutDown(): Promise<void> {
    if (!this.dead) await this.ask({ name: 'shut-down' });
  }

  async settle(): Promise<number> {
    if (this.dead) return ERRNO.EIO;
    assert(!this.settled, 'a device was stopped twice');
    this.settled = true;
    return (await this.ask({ name: 'settle' })) as number;
  }

  async leave(): Promise<void> {
    if (this.dead) return;
    // A thread that dies is off the legs, too.
    await this.ask({ name: 'leave' }).catch(() => undefined);
    this.dead = true;
    this.thread.release(this.device);
  }

  private ask(call: WorkerCall): Promise<WorkerAnswer> {
    if (this.dead) {
      return Promise.reject(new ControlError('io', 'the I/O thread of the device has exited'));
    }
    this.calls += 1;
    const id = this.calls;
    return new Promise((resolve, reject) => {
      this.waiting.set(id, { resolve, reject });
      this.say({ kind: 'call', id, call });
    });
  }

  private say(message: ToWorker): void {
    if (!this.dead) this.thread.say(this.device, message);
  }

  private heard(message: FromWorker): void {
    const { log } = this.options;
    switch (message.kind) {
      case 'answer':
        this.take(message.id)?.resolve(message.value);
        return;
      case 'refused':
        this.take(message.id)?.reject(
          new ControlError(message.code as ErrorCode, message.why, message.refusal),
        );
        return;
      case 'closed':
        this.options.onClosed(message.id, message.why);
        return;
      case 'leg-connect':
      case 'leg-fence':
        this.options.onLeg(message);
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

  private take(id: number): Waiting | undefined {
    const waiting = this.waiting.get(id);
    this.waiting.delete(id);
    return waiting;
  }

  private died(why: string): void {
    this.dead = true;
    const error = new ControlError('io', 'the I/O thread of the device has exited');
    for (const { reject } of this.waiting.values()) reject(error);
    this.waiting.clear();
    if (!this.settled) this.options.onDeath(why);
  }
}
