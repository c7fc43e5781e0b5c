/**
 * Manages the pool of I/O threads from the control thread. Each I/O thread runs an io_uring event
 * loop (plane-main.ts). Every device gets its own thread until `MAX_THREADS` is reached, and
 * further devices share threads.
 */
import { writeSync } from 'node:fs';
import { availableParallelism } from 'node:os';
import { Worker } from 'node:worker_threads';

import { assert } from '../../../core/base/assert.ts';
import {
  DEFAULT_SERVER_LIMITS,
  INTERNAL_CONNECTIONS,
  type ServerLimits,
} from '../../nbd/server/limits.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import { runPoolCall, type PoolCall } from '../uring/pool-call.ts';
import type { RingProfile } from '../uring/setup.ts';
import { close, eventfd, exitImmediately } from '../../host/data-path/syscall.ts';
import type { FromThread, FromWorker, ThreadOptions, ToThread, ToWorker } from './messages.ts';
import type { WorkerDeviceSpec } from './messages.ts';

/**
 * One thread per CPU, but at least 2 and at most 16. Additional threads would only compete for the
 * CPUs.
 */
const MAX_THREADS = Math.min(16, Math.max(2, availableParallelism()));

export interface DeviceListener {
  onMessage(message: FromWorker): void;
  /** Called once if the thread exits unexpectedly. No further callbacks follow. */
  onThreadDied(reason: string): void;
}

const EVENTFD_INCREMENT = new BigUint64Array([1n]);

// Node would wait for the I/O threads at exit, but they sleep in the kernel, possibly on a hung
// disk.
process.once('exit', exitImmediately);

/**
 * The server limits that each I/O thread enforces itself: the number of clients, the time for which
 * a stalled client may hold scarce memory, and the size of the memory for request payloads (the
 * arena).
 */
export type ThreadLimits = Pick<
  ServerLimits,
  'maxConnections' | 'peerConnections' | 'stallTimeoutMs' | 'arenaBytes'
>;

let limits: ThreadLimits = DEFAULT_SERVER_LIMITS;

/** The control thread's handle for one I/O thread. */
export class DataPlaneThread {
  /**
   * The number of client connections that the thread can hold. Another `INTERNAL_CONNECTIONS` are
   * reserved for clients that the daemon arranges itself, such as attached /dev/nbdN devices, and
   * `peerConnections` for peers.
   */
  readonly connectionSlots = Math.max(limits.maxConnections, DEFAULT_SERVER_LIMITS.maxConnections);
  /** Whether the thread's ring is tuned for local files or for remote NBD exports. */
  readonly ringProfile: RingProfile;
  private readonly limits = limits;
  private readonly worker: Worker;
  private readonly wakeFd: number;
  private readonly listeners = new Map<number, DeviceListener>();
  private readonly onRetired: () => void;
  /** The callbacks of the pings that have not been answered, oldest first. */
  private readonly pings: (() => void)[] = [];
  private poolCalls = 0;
  private lastDevice = 0;
  private isStopping = false;
  private isDead = false;

  /**
   * Starts the thread. `onRetired` is called once, when the thread stops or dies and can take no
   * more devices.
   */
  constructor(ringProfile: RingProfile, onRetired: () => void) {
    this.ringProfile = ringProfile;
    this.onRetired = onRetired;
    this.wakeFd = eventfd();
    assert(this.wakeFd >= 0, 'cannot create an eventfd');
    const workerData: ThreadOptions = {
      wakeFd: this.wakeFd,
      arenaBytes: limits.arenaBytes,
      maxConnections: this.connectionSlots + INTERNAL_CONNECTIONS + limits.peerConnections,
      stallTimeoutMs: limits.stallTimeoutMs,
      ringProfile,
    };
    this.worker = new Worker(new URL('./plane-main.js', import.meta.url), { workerData });
    this.worker.on('message', (message: FromThread) => {
      if ('fatalError' in message) this.onDied(message.fatalError);
      else if ('pong' in message) this.pings.shift()?.();
      else if ('poolCall' in message) void this.answerPoolCall(message.id, message.poolCall);
      else this.listeners.get(message.device)?.onMessage(message.message);
    });
    let reason: string | undefined;
    this.worker.on('error', (error: Error) => (reason = describeWorkerError(error)));
    this.worker.on('exit', (code) => {
      // A thread waits for its calls, unless Node has killed it, for example for lack of memory.
      assert(this.poolCalls === 0, 'an I/O thread has exited while its memory was in use');
      // Report the thread's death on 'exit', because Node has delivered all of the thread's
      // messages by then.
      this.onDied(reason ?? `exit code ${String(code)}`);
      close(this.wakeFd);
    });
  }

  get deviceCount(): number {
    return this.listeners.size;
  }

  /**
   * Asks the thread to build a device, and returns the number that identifies the device in
   * messages. The thread keeps the process alive while it has devices.
   */
  addDevice(spec: WorkerDeviceSpec, listener: DeviceListener): number {
    this.lastDevice += 1;
    this.worker.ref();
    this.listeners.set(this.lastDevice, listener);
    this.post({ kind: 'add', device: this.lastDevice, spec });
    return this.lastDevice;
  }

  postToDevice(device: number, message: ToWorker): void {
    this.post({ kind: 'device', device, message });
  }

  /**
   * Unregisters a stopped device. A thread without devices no longer keeps the process alive. Such
   * a thread is stopped only if its limits are outdated (`stopIfOutdated`). It is normally kept for
   * reuse, because each thread that exits leaks three memory mappings in koffi (the FFI library),
   * and vm.max_map_count allows only 65530 by default.
   */
  removeDevice(device: number): void {
    this.listeners.delete(device);
    if (this.listeners.size > 0) return;
    this.worker.unref();
    this.stopIfOutdated();
  }

  stopIfOutdated(): void {
    const { arenaBytes, maxConnections } = this.limits;
    const isUpToDate = arenaBytes === limits.arenaBytes && maxConnections === limits.maxConnections;
    if (isUpToDate || this.listeners.size > 0 || this.isStopping || this.isDead) return;
    this.isStopping = true;
    this.onRetired();
    this.post({ kind: 'end' });
  }

  setStallTimeout(stallTimeoutMs: number): void {
    this.post({ kind: 'stall-timeout', stallTimeoutMs });
  }

  /** Resolves when the thread's event loop has run again, or the thread has died. */
  ping(): Promise<void> {
    return new Promise((resolve) => {
      this.pings.push(resolve);
      this.post({ kind: 'ping' });
    });
  }

  private async answerPoolCall(id: number, call: PoolCall): Promise<void> {
    this.poolCalls += 1;
    const answer: ToThread = { kind: 'pool-result', id, result: await runPoolCall(call) };
    this.poolCalls -= 1;
    // A thread that has crashed still polls for this answer.
    if (this.isDead) this.worker.postMessage(answer);
    else this.post(answer);
  }

  /**
   * Posts a message, and wakes the thread through its eventfd because the thread sleeps in
   * io_uring_enter(2). The message is discarded if the thread has died.
   */
  private post(message: ToThread): void {
    if (this.isDead) return;
    this.worker.postMessage(message);
    // eslint-disable-next-line no-restricted-syntax -- a nonblocking eventfd
    writeSync(this.wakeFd, EVENTFD_INCREMENT);
  }

  /**
   * Marks the thread as dead, calls `onRetired` unless that has already happened, and notifies and
   * unregisters all devices. Only the first call has an effect.
   */
  private onDied(reason: string): void {
    if (this.isDead) return;
    this.isDead = true;
    if (!this.isStopping) this.onRetired();
    for (const resolve of this.pings.splice(0)) resolve();
    const listeners = [...this.listeners.values()];
    this.listeners.clear();
    for (const listener of listeners) listener.onThreadDied(reason);
  }
}

function describeWorkerError(error: Error): string {
  const code = getErrorCode(error);
  const isInternalError =
    code === undefined || (code.startsWith('ERR_') && code !== ERR_WORKER_INIT_FAILED);
  return isInternalError ? (error.stack ?? error.message) : error.message;
}

const ERR_WORKER_INIT_FAILED = 'ERR_WORKER_INIT_FAILED';

const threads = new Set<DataPlaneThread>();

/** Resolves when every I/O thread has shown that it is not stuck. */
export async function pingThreads(): Promise<void> {
  await Promise.all([...threads].map((thread) => thread.ping()));
}

/**
 * Sets the limits for new threads, applies the stall timeout to all threads, and stops outdated
 * idle threads. Returns the connection limit that every thread can honor. That can be less than
 * requested, because a thread with devices keeps its original capacity.
 */
export function setThreadLimits(next: ThreadLimits): number {
  limits = next;
  for (const candidate of threads) {
    candidate.setStallTimeout(next.stallTimeoutMs);
    candidate.stopIfOutdated();
  }
  return Math.min(
    next.maxConnections,
    ...[...threads].map(({ connectionSlots }) => connectionSlots),
  );
}

/**
 * Returns the thread for a new device. The choices, in order, are a thread without devices
 * (preferably one with the same `ringProfile`), a new thread, and the thread with the fewest
 * devices.
 */
export function pickThread(ringProfile: RingProfile): DataPlaneThread {
  const idle = [...threads].filter(({ deviceCount }) => deviceCount === 0);
  const [first] = idle;
  // Prefer even an idle thread with a different profile to a new thread, whose ring might exceed
  // the locked memory limit.
  if (first !== undefined)
    return idle.find((candidate) => candidate.ringProfile === ringProfile) ?? first;
  if (threads.size < MAX_THREADS) {
    const thread: DataPlaneThread = new DataPlaneThread(ringProfile, () => threads.delete(thread));
    threads.add(thread);
    return thread;
  }
  return [...threads].reduce((leastBusy, candidate) =>
    candidate.deviceCount < leastBusy.deviceCount ? candidate : leastBusy,
  );
}
