/** The data-plane threads of this process: one a device up to a number, shared by more devices. */
import { writeSync } from 'node:fs';
import { availableParallelism } from 'node:os';
import { Worker } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { DEFAULT_SERVER_LIMITS, INTERNAL_CONNECTIONS, type ServerLimits } from '../net/limits.ts';
import { getErrorCode } from '../os/system-error.ts';
import type { RingProfile } from '../uring/setup.ts';
import { close, eventfd, exitImmediately } from '../uring/syscall.ts';
import type { FromThread, FromWorker, ThreadOptions, ToThread, ToWorker } from './messages.ts';
import type { WorkerTable } from './messages.ts';
import type { DataThread } from '../legs/stack.ts';

/** More threads than CPUs only wait for each other; below, each device has its own. */
const MAX_THREADS = Math.min(16, Math.max(2, availableParallelism()));

/** What a device's host hears of its thread. */
export interface DeviceListener {
  onMessage(message: FromWorker): void;
  /** The thread has ended although nobody asked it to; called once, nothing comes after. */
  onThreadDied(reason: string): void;
}

const EVENTFD_INCREMENT = new BigUint64Array([1n]);

// Node waits for its threads, and ours sleep in the kernel, or behind a disk that never answers.
process.once('exit', exitImmediately);

/** Of the server's limits, what a thread has to hold itself. */
export type ThreadLimits = Pick<ServerLimits, 'maxConnections' | 'stallTimeoutMs' | 'arenaBytes'>;

let limits: ThreadLimits = DEFAULT_SERVER_LIMITS;

/** One thread, as the control thread sees it. */
export class DataPlaneThread {
  /** Connections it has room for, beside those that the daemon itself invites. */
  readonly connectionSlots = Math.max(limits.maxConnections, DEFAULT_SERVER_LIMITS.maxConnections);
  /** What its ring is best for. */
  readonly ringProfile: RingProfile;
  private readonly limits = limits;
  private readonly worker: Worker;
  private readonly wakeFd: number;
  private readonly listeners = new Map<number, DeviceListener>();
  private readonly onRetired: () => void;
  private lastDevice = 0;
  private isStopping = false;
  private isDead = false;

  /** `ended`: it takes no more devices. */
  constructor(ringProfile: RingProfile, onRetired: () => void) {
    this.ringProfile = ringProfile;
    this.onRetired = onRetired;
    this.wakeFd = eventfd();
    assert(this.wakeFd >= 0, 'no eventfd');
    const workerData: ThreadOptions = {
      wakeFd: this.wakeFd,
      arenaBytes: limits.arenaBytes,
      maxConnections: this.connectionSlots + INTERNAL_CONNECTIONS,
      stallTimeoutMs: limits.stallTimeoutMs,
      ringProfile,
    };
    this.worker = new Worker(new URL('./plane-main.js', import.meta.url), { workerData });
    this.worker.on('message', (message: FromThread) => {
      if ('fatalError' in message) this.onDied(message.fatalError);
      else this.listeners.get(message.device)?.onMessage(message.message);
    });
    let reason: string | undefined;
    this.worker.on('error', (error: Error) => (reason = describeWorkerError(error)));
    this.worker.on('exit', (code) => {
      // All that it has said is heard now.
      this.onDied(reason ?? `exit code ${String(code)}`);
      close(this.wakeFd);
    });
  }

  get deviceCount(): number {
    return this.listeners.size;
  }

  /** One more device; the number by which it is spoken to. */
  addDevice(spec: WorkerTable, listener: DeviceListener): number {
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
   * The device has ended. A thread without any waits for the next one: of each that ends three mappings
   * stay with the process (koffi's), which has no more than 65530 of them (vm.max_map_count).
   */
  removeDevice(device: number): void {
    this.listeners.delete(device);
    if (this.listeners.size > 0) return;
    this.worker.unref();
    this.stopIfOutdated();
  }

  /** Without a device, and made for other limits than the next one shall have. */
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

  private post(message: ToThread): void {
    if (this.isDead) return;
    this.worker.postMessage(message);
    writeSync(this.wakeFd, EVENTFD_INCREMENT);
  }

  private onDied(reason: string): void {
    if (this.isDead) return;
    this.isDead = true;
    if (!this.isStopping) this.onRetired();
    const listeners = [...this.listeners.values()];
    this.listeners.clear();
    for (const candidate of listeners) candidate.onThreadDied(reason);
  }
}

/** The thread itself, of what others know of it. */
export function asDataPlaneThread(thread: DataThread | null): DataPlaneThread | null {
  assert(thread === null || thread instanceof DataPlaneThread, 'unknown I/O thread');
  return thread;
}

/** A defect is told with its place in the code; that nothing is left of something is none. */
function describeWorkerError(error: Error): string {
  const code = getErrorCode(error);
  const isInternalError =
    code === undefined || (code.startsWith('ERR_') && code !== ERR_WORKER_INIT_FAILED);
  return isInternalError ? (error.stack ?? error.message) : error.message;
}

const ERR_WORKER_INIT_FAILED = 'ERR_WORKER_INIT_FAILED';

const threads = new Set<DataPlaneThread>();

/**
 * For threads to come, and the time-out for all. Returns how many connections each thread has room
 * for: one that has devices gets no more.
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

/** The thread for one more device: one without any, if there is one made for its use, a new one, or the least busy. */
export function pickThread(ringProfile: RingProfile): DataPlaneThread {
  const idle = [...threads].filter(({ deviceCount }) => deviceCount === 0);
  const [first] = idle;
  // One of the other kind serves as well, and a new one may find no locked memory.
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
