/** The control thread's end of a thread for TLS: it starts when it is first needed, and anew when it has died. */
import { Worker } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { systemCalls } from '../os/syscalls.ts';
import type { AbandonMessage, TlsCloseInfo, FromTlsThread, TlsSocketFds } from './messages.ts';

/** A TLS handshake that may end well, badly, or be given up. */
export interface HandshakeAttempt<Secured> {
  /** Rejected with an Error whose message says why; nothing is left then. */
  readonly done: Promise<Secured>;
  abandon(): void;
}

export interface TlsThreadOwner<To, Peer, Secured> {
  /** What a new thread is told before all else. */
  initialMessages(): readonly To[];
  /** A handshake has ended well. `fd` speaks plain, and is the owner's. */
  onSecured(id: number, fd: number, peer: Peer): Secured;
}

interface PendingHandshake<Secured> {
  /** Our end of the pair of sockets that speak plain. */
  readonly plainFd: number;
  readonly resolve: (onSecured: Secured) => void;
  readonly reject: (error: Error) => void;
}

export class TlsThread<To, Peer, Secured> {
  private readonly entry: URL;
  private readonly owner: TlsThreadOwner<To, Peer, Secured>;
  private worker: Worker | undefined;
  private readonly pending = new Map<number, PendingHandshake<Secured>>();
  private readonly closeWaiters = new Map<number, (fate: TlsCloseInfo) => void>();
  private lastId = 0;

  constructor(entry: URL, owner: TlsThreadOwner<To, Peer, Secured>) {
    this.entry = entry;
    this.owner = owner;
  }

  /** `fd` is duplicated before this returns, and stays the caller's to close. `ask`: what the thread is told. */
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

  /** How the socket behind a secured connection will have ended. */
  waitForClose(id: number): Promise<TlsCloseInfo> {
    return new Promise((resolve) => this.closeWaiters.set(id, resolve));
  }

  /** Of no interest to a thread that is not there. */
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
    // Behind `on`, which would take it back.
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

  /** An error is followed by the exit, when there may be another thread already. */
  private onExit(worker: Worker, reason: string): void {
    if (this.worker !== worker) return;
    this.worker = undefined;
    for (const pending of this.pending.values()) fail(pending, reason);
    this.pending.clear();
    // What was under way on the others nobody has seen to its end.
    for (const resolve of this.closeWaiters.values()) resolve({ closedByServer: false, reason });
    this.closeWaiters.clear();
  }
}

function fail({ plainFd, reject }: PendingHandshake<never>, reason: string): void {
  systemCalls().close(plainFd);
  reject(new Error(reason));
}
