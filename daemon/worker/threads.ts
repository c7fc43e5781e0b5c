/** The data-plane threads of this process: one a device up to a number, shared by more devices. */
import { writeSync } from 'node:fs';
import { availableParallelism } from 'node:os';
import { Worker } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { DEFAULT_LIMITS, INVITED_CONNECTIONS, type ServerLimits } from '../net/limits.ts';
import { codeOf } from '../os/system-error.ts';
import type { RingUse } from '../uring/setup.ts';
import { close, eventfd, exitAtOnce } from '../uring/syscall.ts';
import type { FromThread, FromWorker, ThreadStart, ToThread, ToWorker } from './messages.ts';
import type { WorkerTable } from './messages.ts';
import type { DataThread } from '../legs/stack.ts';

/** More threads than CPUs only wait for each other; below, each device has its own. */
const MOST_THREADS = Math.min(16, Math.max(2, availableParallelism()));

/** What a device's host hears of its thread. */
export interface DeviceListener {
  heard(message: FromWorker): void;
  /** The thread has ended although nobody asked it to; called once, nothing comes after. */
  threadDied(why: string): void;
}

const WAKE = new BigUint64Array([1n]);

// Node waits for its threads, and ours sleep in the kernel, or behind a disk that never answers.
process.once('exit', exitAtOnce);

/** Of the server's limits, what a thread has to hold itself. */
export type ThreadLimits = Pick<ServerLimits, 'maxConnections' | 'stallTimeoutMs' | 'arenaBytes'>;

let limits: ThreadLimits = DEFAULT_LIMITS;

/** One thread, as the control thread sees it. */
export class PlaneThread {
  /** Connections it has room for, beside those that the daemon itself invites. */
  readonly places = Math.max(limits.maxConnections, DEFAULT_LIMITS.maxConnections);
  /** What its ring is best for. */
  readonly use: RingUse;
  private readonly limits = limits;
  private readonly worker: Worker;
  private readonly wakeFd: number;
  private readonly ears = new Map<number, DeviceListener>();
  private readonly ended: () => void;
  private lastDevice = 0;
  private isEnding = false;
  private isDead = false;

  /** `ended`: it takes no more devices. */
  constructor(use: RingUse, ended: () => void) {
    this.use = use;
    this.ended = ended;
    this.wakeFd = eventfd();
    assert(this.wakeFd >= 0, 'no eventfd');
    const workerData: ThreadStart = {
      wakeFd: this.wakeFd,
      arenaBytes: limits.arenaBytes,
      maxConnections: this.places + INVITED_CONNECTIONS,
      stallTimeoutMs: limits.stallTimeoutMs,
      use,
    };
    this.worker = new Worker(new URL('./plane-main.js', import.meta.url), { workerData });
    this.worker.on('message', (said: FromThread) => {
      if ('defect' in said) this.died(said.defect);
      else this.ears.get(said.device)?.heard(said.message);
    });
    let why: string | undefined;
    this.worker.on('error', (error: Error) => (why = wordsOf(error)));
    this.worker.on('exit', (code) => {
      // All that it has said is heard now.
      this.died(why ?? `exit code ${String(code)}`);
      close(this.wakeFd);
    });
  }

  get devices(): number {
    return this.ears.size;
  }

  /** One more device; the number by which it is spoken to. */
  add(start: WorkerTable, ears: DeviceListener): number {
    this.lastDevice += 1;
    this.worker.ref();
    this.ears.set(this.lastDevice, ears);
    this.post({ kind: 'add', device: this.lastDevice, start });
    return this.lastDevice;
  }

  say(device: number, message: ToWorker): void {
    this.post({ kind: 'device', device, message });
  }

  /**
   * The device has ended. A thread without any waits for the next one: of each that ends three mappings
   * stay with the process (koffi's), which has no more than 65530 of them (vm.max_map_count).
   */
  release(device: number): void {
    this.ears.delete(device);
    if (this.ears.size > 0) return;
    this.worker.unref();
    this.endIfOutdated();
  }

  /** Without a device, and made for other limits than the next one shall have. */
  endIfOutdated(): void {
    const { arenaBytes, maxConnections } = this.limits;
    const isUpToDate = arenaBytes === limits.arenaBytes && maxConnections === limits.maxConnections;
    if (isUpToDate || this.ears.size > 0 || this.isEnding || this.isDead) return;
    this.isEnding = true;
    this.ended();
    this.post({ kind: 'end' });
  }

  setStallTimeout(stallTimeoutMs: number): void {
    this.post({ kind: 'stall-timeout', stallTimeoutMs });
  }

  private post(message: ToThread): void {
    if (this.isDead) return;
    this.worker.postMessage(message);
    writeSync(this.wakeFd, WAKE);
  }

  private died(why: string): void {
    if (this.isDead) return;
    this.isDead = true;
    if (!this.isEnding) this.ended();
    const ears = [...this.ears.values()];
    this.ears.clear();
    for (const one of ears) one.threadDied(why);
  }
}

/** The thread itself, of what others know of it. */
export function planeThread(thread: DataThread | null): PlaneThread | null {
  assert(thread === null || thread instanceof PlaneThread, 'unknown I/O thread');
  return thread;
}

/** A defect is told with its place in the code; that nothing is left of something is none. */
function wordsOf(error: Error): string {
  const code = codeOf(error);
  const isDefect = code === undefined || (code.startsWith('ERR_') && code !== NO_THREAD);
  return isDefect ? (error.stack ?? error.message) : error.message;
}

const NO_THREAD = 'ERR_WORKER_INIT_FAILED';

const threads = new Set<PlaneThread>();

/**
 * For threads to come, and the time-out for all. Returns how many connections each thread has room
 * for: one that has devices gets no more.
 */
export function setThreadLimits(next: ThreadLimits): number {
  limits = next;
  for (const one of threads) {
    one.setStallTimeout(next.stallTimeoutMs);
    one.endIfOutdated();
  }
  return Math.min(next.maxConnections, ...[...threads].map(({ places }) => places));
}

/** The thread for one more device: one without any, if there is one made for its use, a new one, or the least busy. */
export function threadForDevice(use: RingUse): PlaneThread {
  const idle = [...threads].filter(({ devices }) => devices === 0);
  const [first] = idle;
  // One of the other kind serves as well, and a new one may find no locked memory.
  if (first !== undefined) return idle.find((one) => one.use === use) ?? first;
  if (threads.size < MOST_THREADS) {
    const thread: PlaneThread = new PlaneThread(use, () => threads.delete(thread));
    threads.add(thread);
    return thread;
  }
  return [...threads].reduce((least, one) => (one.devices < least.devices ? one : least));
}
