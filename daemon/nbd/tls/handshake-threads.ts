/*
 * Runs the computations of TLS handshakes outside the control thread.
 *
 * The other side of a handshake is not authenticated yet, and it chooses how much work the handshake
 * is, for example with certificates that are slow to parse. That work must delay neither commands, the
 * watchdog and I/O, nor the handshakes of others:
 *
 * - Each lane has one thread of its own, which runs one step at a time. A flood therefore takes at most
 *   one CPU for each lane that it can reach, and no thread of libuv's pool.
 * - Within a lane, the sources take turns, and a source's small handshakes go before its large ones.
 * - A connection has at most one step waiting, which is canceled with the connection. The connection
 *   limits and the handshake timeout therefore also bound the queues.
 */
import { Worker } from 'node:worker_threads';

import { assert } from '../../../core/base/assert.ts';
import { getErrorMessage } from '../../../core/control/error.ts';
import { exitImmediately } from '../../host/data-path/syscall.ts';
import type { Step, StepResult } from './handshake-step.ts';

/**
 * `peers` is for connections to and from the port for peers, which never involve a certificate.
 * `network` is for all other TCP clients. `local` is for clients on Unix sockets, and for this host's
 * connections to other NBD servers.
 */
export type Lane = 'peers' | 'network' | 'local';

export interface Job {
  readonly step: Required<Step>;
  /** The address or the user on the other side. */
  readonly source: string;
  /** All ciphertext that the handshake has received so far. */
  readonly receivedBytes: number;
  /** Never called before `submit` has returned. */
  readonly onDone: (result: StepResult) => void;
}

/** Sizes are compared in this unit, so that ordinary handshakes keep the order of their arrival. */
const SIZE_CLASS_BYTES = 4096;

/** The jobs that wait for a thread. */
export class JobQueue<T extends Pick<Job, 'source' | 'receivedBytes'>> {
  /** The first source has the next turn. No set is empty. */
  private readonly bySource = new Map<string, Set<T>>();

  add(job: T): void {
    this.bySource.set(job.source, (this.bySource.get(job.source) ?? new Set<T>()).add(job));
  }

  /** Returns false if the job is not in the queue. */
  delete(job: T): boolean {
    const jobs = this.bySource.get(job.source);
    if (jobs?.delete(job) !== true) return false;
    if (jobs.size === 0) this.bySource.delete(job.source);
    return true;
  }

  /** Removes and returns the job whose turn it is. */
  take(): T | undefined {
    const [jobs] = this.bySource.values();
    if (jobs === undefined) return undefined;
    const classify = (job: T): number => Math.floor(job.receivedBytes / SIZE_CLASS_BYTES);
    const next = [...jobs].reduce((best, job) => (classify(job) < classify(best) ? job : best));
    jobs.delete(next);
    this.bySource.delete(next.source);
    if (jobs.size > 0) this.bySource.set(next.source, jobs);
    return next;
  }
}

class HandshakeThread {
  private readonly queue = new JobQueue<Job>();
  private worker: Worker | undefined;
  private running: Job | undefined;
  /** The keys that the worker has, so that a long list is not copied for each step. */
  private keys: Step['keys'];

  /** Queues a step. Until `onDone` or a successful `cancel`, the caller must neither use nor free the session. */
  submit(job: Job): void {
    this.queue.add(job);
    this.runNext();
  }

  /** Returns false if the job has already started, in which case `onDone` follows. */
  cancel(job: Job): boolean {
    return this.queue.delete(job);
  }

  /**
   * Starts the thread unless it is running. It keeps the process alive only during a step.
   * @throws Error if the process cannot create a thread
   */
  start(): Worker {
    if (this.worker !== undefined) return this.worker;
    const worker = new Worker(new URL('./handshake-main.js', import.meta.url));
    let reason = 'it has exited';
    worker.on('message', (result: StepResult) => this.finish(result));
    worker.on('error', (error) => (reason = getErrorMessage(error)));
    // At exit, Node would terminate the thread, and koffi aborts the process if that interrupts a call.
    const onProcessExit = (code: number): void => {
      if (this.running !== undefined) exitImmediately(code);
    };
    process.once('exit', onProcessExit);
    worker.on('exit', () => {
      process.off('exit', onProcessExit);
      this.worker = undefined;
      this.keys = undefined;
      if (this.running !== undefined) this.fail(reason);
    });
    worker.unref();
    this.worker = worker;
    return worker;
  }

  private runNext(): void {
    if (this.running !== undefined) return;
    this.running = this.queue.take();
    if (this.running === undefined) {
      this.worker?.unref();
      return;
    }
    const { keys, ...step } = this.running.step;
    try {
      const worker = this.start();
      worker.ref();
      worker.postMessage(keys === this.keys ? step : { ...step, keys });
      this.keys = keys;
    } catch (error) {
      setImmediate(() => this.fail(getErrorMessage(error)));
    }
  }

  private fail(reason: string): void {
    const failure = `the thread for TLS handshakes has failed: ${reason}`;
    this.finish({ peer: null, keyIdentity: null, failure, hasEnded: false });
  }

  private finish(result: StepResult): void {
    const job = this.running;
    assert(job !== undefined, 'a handshake thread has answered without a step');
    this.running = undefined;
    this.runNext();
    job.onDone(result);
  }
}

/** Each thread starts with its first step. */
export const HANDSHAKE_THREADS: Readonly<Record<Lane, HandshakeThread>> = {
  peers: new HandshakeThread(),
  network: new HandshakeThread(),
  local: new HandshakeThread(),
};
