/** Sends the requests of a departure (departure.ts) to one host, until that host is given up. */
import { setTimeout as sleep } from 'node:timers/promises';

import type { Log } from '../../../core/base/ports.ts';
import { withTimeout } from '../../host/os/timing.ts';
import {
  ask,
  DaemonDownError,
  NoAnswerError,
  type PeerAnswer,
  type PeerRequest,
} from '../peers/messages.ts';

/** A host is given up if it has answered nothing for this long. */
const SILENCE_MS = 8000;
/** How long a request waits before it checks that its host still answers. */
const PROBE_INTERVAL_MS = 1000;
/** How long a shutdown waits for the daemon of another host to restart, and for its leg to be in sync again. */
export const RESTART_WAIT_MS = 30_000;
const RECONNECT_MS = 200;
/** The limits for a host that answers, but does not finish a request. A move includes a flush. */
const REQUEST_TIMEOUT_MS = { take: 330_000, stopping: 30_000, yield: 5000 } as const;

export type Target = Parameters<typeof ask>[0];
type Request = PeerRequest<keyof typeof REQUEST_TIMEOUT_MS>;

interface PeerWatchOptions {
  readonly log: Log;
  /** Returns false if a daemon that is down is to be given up at once. */
  readonly waitsForRestart: () => boolean;
  readonly onProgress: () => void;
}

/** Tracks whether one host answers. All volumes share it, so that a silent host is given up only once. */
export class PeerWatch {
  private readonly silent = new AbortController();
  private readonly options: PeerWatchOptions;
  private lastAnswerMs = -Infinity;
  /** The `performance.now()` at which the host's daemon was first found to be down. */
  private downSinceMs: number | null = null;
  private probing: Promise<void> | null = null;

  constructor(options: PeerWatchOptions) {
    this.options = options;
  }

  private get isRestarting(): boolean {
    if (this.downSinceMs === null || this.silent.signal.aborted) return false;
    return performance.now() - this.downSinceMs < RESTART_WAIT_MS && this.options.waitsForRestart();
  }

  /** @throws as `ask` */
  async send<R extends Request>(target: Target, request: R): Promise<PeerAnswer<R['action']>> {
    if (this.silent.signal.aborted)
      throw new NoAnswerError('io', `host ${target.host} does not answer`);
    const answer = this.ask(target, request, REQUEST_TIMEOUT_MS[request.action]);
    const settled = Promise.allSettled([answer]);
    while ((await withTimeout(settled, PROBE_INTERVAL_MS)) === undefined)
      void this.isAnswering(target);
    return answer;
  }

  /** Waits until the host answers or is given up. Never rejects. */
  async isAnswering(target: Target): Promise<boolean> {
    if (!this.silent.signal.aborted)
      await (this.probing ??= this.probe(target).finally(() => (this.probing = null)));
    return !this.silent.signal.aborted;
  }

  /** Returns true if a failed request is worth repeating, because the host's daemon has just restarted. */
  async mayRecover(target: Target): Promise<boolean> {
    return this.isRestarting && this.isAnswering(target);
  }

  private async probe(target: Target): Promise<void> {
    const startMs = performance.now();
    for (let attempt = 1; ; attempt += 1) {
      const outcome = await this.ask(target, { action: 'volume' }, SILENCE_MS).catch(
        (error: unknown) => error,
      );
      if (this.lastAnswerMs >= startMs) return;
      if (!(outcome instanceof DaemonDownError && this.isRestarting)) break;
      if (attempt === 1)
        this.options.log.info({ host: target.host }, 'the shutdown waits for the daemon of a peer');
      await sleep(RECONNECT_MS);
    }
    this.silent.abort();
  }

  private async ask<R extends PeerRequest>(
    target: Target,
    request: R,
    timeoutMs: number,
  ): Promise<PeerAnswer<R['action']>> {
    // Each request gets its own signal, because Node warns about many listeners on one.
    const signal = AbortSignal.any([this.silent.signal]);
    const [outcome] = await Promise.allSettled([ask(target, request, { timeoutMs, signal })]);
    if (outcome.status === 'fulfilled' || !(outcome.reason instanceof NoAnswerError)) {
      this.lastAnswerMs = performance.now();
      this.options.onProgress();
    } else if (outcome.reason instanceof DaemonDownError) this.downSinceMs ??= performance.now();
    if (outcome.status === 'rejected') throw outcome.reason;
    return outcome.value;
  }
}
