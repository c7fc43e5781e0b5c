/** The control thread's end of a thread for TLS: it starts when it is first needed, and anew when it has died. */
import { Worker } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { systemCalls } from '../os/syscalls.ts';
import type { Abandon, Fate, FromThread, TlsEnds } from './messages.ts';

/** A TLS handshake that may end well, badly, or be given up. */
export interface Attempt<Secured> {
  /** Rejected with an Error whose message says why; nothing is left then. */
  readonly done: Promise<Secured>;
  abandon(): void;
}

export interface TlsThreadOwner<To, Peer, Secured> {
  /** What a new thread is told before all else. */
  greeting(): readonly To[];
  /** A handshake has ended well. `fd` speaks plain, and is the owner's. */
  secured(id: number, fd: number, peer: Peer): Secured;
}

interface Waiting<Secured> {
  /** Our end of the pair of sockets that speak plain. */
  readonly ours: number;
  readonly resolve: (secured: Secured) => void;
  readonly reject: (error: Error) => void;
}

export class TlsThread<To, Peer, Secured> {
  private readonly entry: URL;
  private readonly owner: TlsThreadOwner<To, Peer, Secured>;
  private worker: Worker | undefined;
  private readonly waiting = new Map<number, Waiting<Secured>>();
  private readonly fates = new Map<number, (fate: Fate) => void>();
  private count = 0;

  constructor(entry: URL, owner: TlsThreadOwner<To, Peer, Secured>) {
    this.entry = entry;
    this.owner = owner;
  }

  /** `fd` is duplicated before this returns, and stays the caller's to close. `ask`: what the thread is told. */
  attempt(fd: number, ask: (ends: TlsEnds) => To): Attempt<Secured> {
    const calls = systemCalls();
    const copy = calls.dup(fd);
    const pair = copy < 0 ? undefined : calls.socketPair();
    if (pair === undefined) {
      if (copy >= 0) calls.close(copy);
      const done = Promise.reject<Secured>(new Error('no file descriptors left'));
      return { done, abandon: () => undefined };
    }
    const [ours, innerFd] = pair;
    this.count += 1;
    const id = this.count;
    const done = new Promise<Secured>((resolve, reject) => {
      this.waiting.set(id, { ours, resolve, reject });
    });
    this.worker ??= this.begin();
    this.worker.postMessage(ask({ id, fd: copy, innerFd }));
    return { done, abandon: () => this.tell({ kind: 'abandon', id }) };
  }

  /** How the socket behind a secured connection will have ended. */
  fateOf(id: number): Promise<Fate> {
    return new Promise((tell) => this.fates.set(id, tell));
  }

  /** Of no interest to a thread that is not there. */
  tell(message: To | Abandon): void {
    this.worker?.postMessage(message);
  }

  async terminate(): Promise<void> {
    await this.worker?.terminate();
  }

  private begin(): Worker {
    const worker = new Worker(this.entry);
    worker.on('message', (message: FromThread<Peer>) => this.heard(message));
    worker.on('error', (error: Error) => this.ended(worker, error.message));
    worker.on('exit', () => this.ended(worker, 'the TLS thread has exited'));
    // Behind `on`, which would take it back.
    worker.unref();
    for (const message of this.owner.greeting()) worker.postMessage(message);
    return worker;
  }

  private heard(message: FromThread<Peer>): void {
    const { id } = message;
    if (message.kind === 'ended') {
      this.fates.get(id)?.({ byServer: message.byServer, why: message.why });
      this.fates.delete(id);
      return;
    }
    const waiting = this.waiting.get(id);
    assert(waiting !== undefined, 'TLS message for an unknown connection');
    this.waiting.delete(id);
    if (message.kind === 'failed') fail(waiting, message.why);
    else waiting.resolve(this.owner.secured(id, waiting.ours, message.peer));
  }

  /** An error is followed by the exit, when there may be another thread already. */
  private ended(worker: Worker, why: string): void {
    if (this.worker !== worker) return;
    this.worker = undefined;
    for (const waiting of this.waiting.values()) fail(waiting, why);
    this.waiting.clear();
    // What was under way on the others nobody has seen to its end.
    for (const tell of this.fates.values()) tell({ byServer: false, why });
    this.fates.clear();
  }
}

function fail({ ours, reject }: Waiting<never>, why: string): void {
  systemCalls().close(ours);
  reject(new Error(why));
}
