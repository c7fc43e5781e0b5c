/**
 * Manages a TLS worker thread from the daemon's main thread. Both TLS threads use this module: the
 * terminator (terminator.ts), which is the TLS server for NBD clients, and the tunnel thread
 * (tunnel.ts), which is the TLS client of other NBD servers.
 *
 * For each connection, the worker receives the network socket and one end of a new socket pair. The
 * other end of the pair carries the plaintext and goes to the caller once the handshake succeeds.
 * The worker starts on first use, and starts again on the next use if it has died.
 */
import { Worker } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { systemCalls } from '../os/syscalls.ts';
import type { AbandonMessage, TlsCloseInfo, FromTlsThread, TlsSocketFds } from './messages.ts';

/** A TLS handshake in progress. */
export interface HandshakeAttempt<Secured> {
  /**
   * Resolves with the secured connection. If the handshake fails, rejects with an Error that gives
   * the reason, and the attempt leaves no descriptors open. The reason is empty if a client has merely
   * disconnected.
   */
  readonly done: Promise<Secured>;
  /**
   * Notifies the worker that the connection is no longer needed, which cancels an unfinished
   * handshake.
   */
  abandon(): void;
}

/**
 * The part that differs between the two TLS threads. `To` is the type of messages to the worker,
 * `Peer` is the identity that the worker reports, and `Secured` is the result of a successful
 * handshake.
 */
export interface TlsThreadOwner<To, Peer, Secured> {
  /** Returns the messages that a newly started worker must receive first. */
  initialMessages(): readonly To[];
  /**
   * Builds the result of a successful handshake. `fd` carries the plaintext, and the owner is now
   * responsible for closing it.
   */
  onSecured(id: number, fd: number, peer: Peer): Secured;
}

interface PendingHandshake<Secured> {
  /** The main thread's end of the plaintext socket pair. */
  readonly plainFd: number;
  readonly resolve: (secured: Secured) => void;
  readonly reject: (error: Error) => void;
}

/**
 * Runs the worker script `entry` and matches its messages to the connections that wait for them.
 */
export class TlsThread<To, Peer, Secured> {
  private readonly entry: URL;
  private readonly owner: TlsThreadOwner<To, Peer, Secured>;
  private worker: Worker | undefined;
  private readonly pending = new Map<number, PendingHandshake<Secured>>();
  private readonly closeWaiters = new Map<number, (info: TlsCloseInfo) => void>();
  private lastId = 0;

  constructor(entry: URL, owner: TlsThreadOwner<To, Peer, Secured>) {
    this.entry = entry;
    this.owner = owner;
  }

  /**
   * Starts a TLS handshake on the socket `fd`, and starts the worker if necessary. `makeMessage`
   * builds the request for the worker. The descriptor is duplicated before this method returns, so
   * the caller must still close its own. If the process is out of descriptors, the attempt's `done`
   * promise rejects.
   */
  startHandshake(fd: number, makeMessage: (fds: TlsSocketFds) => To): HandshakeAttempt<Secured> {
    const calls = systemCalls();
    const copy = calls.dup(fd);
    const pair = copy < 0 ? undefined : calls.socketPair();
    if (pair === undefined) {
      if (copy >= 0) calls.close(copy);
      const done = Promise.reject<Secured>(new Error('no file descriptors left'));
      return { done, abandon: () => undefined };
    }
    const [ours, plainFd] = pair;
    this.lastId += 1;
    const id = this.lastId;
    const done = new Promise<Secured>((resolve, reject) => {
      this.pending.set(id, { plainFd: ours, resolve, reject });
    });
    this.worker ??= this.spawn();
    this.worker.postMessage(makeMessage({ id, fd: copy, plainFd }));
    return { done, abandon: () => this.post({ kind: 'abandon', id }) };
  }

  /**
   * Resolves when the worker reports how the secured connection `id` ended, or when the worker
   * exits. Only the tunnel thread sends such reports.
   */
  waitForClose(id: number): Promise<TlsCloseInfo> {
    return new Promise((resolve) => this.closeWaiters.set(id, resolve));
  }

  /** Sends a message to the worker. The message is discarded if no worker is running. */
  post(message: To | AbandonMessage): void {
    this.worker?.postMessage(message);
  }

  async terminate(): Promise<void> {
    await this.worker?.terminate();
  }

  private spawn(): Worker {
    const worker = new Worker(this.entry);
    worker.on('message', (message: FromTlsThread<Peer>) => this.onMessage(message));
    worker.on('error', (error: Error) => this.onExit(worker, error.message));
    worker.on('exit', () => this.onExit(worker, 'the TLS thread has exited'));
    // Call `unref` only after adding the listeners, because adding a message listener would undo
    // `unref`.
    worker.unref();
    for (const message of this.owner.initialMessages()) worker.postMessage(message);
    return worker;
  }

  private onMessage(message: FromTlsThread<Peer>): void {
    const { id } = message;
    if (message.kind === 'ended') {
      this.closeWaiters.get(id)?.({
        closedByServer: message.closedByServer,
        reason: message.reason,
      });
      this.closeWaiters.delete(id);
      return;
    }
    const pending = this.pending.get(id);
    assert(pending !== undefined, 'TLS message for an unknown connection');
    this.pending.delete(id);
    if (message.kind === 'failed') fail(pending, message.reason);
    else pending.resolve(this.owner.onSecured(id, pending.plainFd, message.peer));
  }

  /**
   * Handles the death of a worker. Pending handshakes are rejected, and each `waitForClose`
   * resolves with `closedByServer: false`. A crash emits 'error' and then 'exit', and a new worker
   * may be running by the second event, so events of an old worker are ignored.
   */
  private onExit(worker: Worker, reason: string): void {
    if (this.worker !== worker) return;
    this.worker = undefined;
    for (const pending of this.pending.values()) fail(pending, reason);
    this.pending.clear();
    // Report the remaining connections as not closed by their servers. The worker died without
    // seeing them close, so requests on them may still be in flight.
    for (const resolve of this.closeWaiters.values()) resolve({ closedByServer: false, reason });
    this.closeWaiters.clear();
  }
}

function fail({ plainFd, reject }: PendingHandshake<never>, reason: string): void {
  systemCalls().close(plainFd);
  reject(new Error(reason));
}
