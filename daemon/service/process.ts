/** A daemon as a process: signals in, exit code out. */
import { EXIT } from '../../core/control/error.ts';
import type { Daemon } from './daemon.ts';
import type { DaemonLog } from '../log/log.ts';

/** Longer than any drain; a leg that never answers must not keep the process for ever. One at work is waited for. */
const STOP_TIMEOUT_MS = 20_000;
/** A leg is seen so many times in that time. */
const STOP_PROGRESS_CHECKS = 10;

/**
 * Signals from the first moment on: one that comes while the daemon starts is obeyed when it has started, so
 * that it too ends cleanly. A second one of a kind ends the process at once, as long as it starts.
 */
export class SignalHandlers {
  /** Which of them asked for the end. */
  readonly stopRequested: Promise<string>;
  private readonly requestStop: (reason: string) => void;
  private hasPendingSighup = false;
  private readonly onEarlySighup = (): void => {
    this.hasPendingSighup = true;
  };

  constructor() {
    let requestStop: (reason: string) => void = () => undefined;
    this.stopRequested = new Promise((resolve) => {
      requestStop = resolve;
    });
    this.requestStop = requestStop;
    for (const signal of ['SIGTERM', 'SIGINT']) process.once(signal, () => requestStop(signal));
    process.on('SIGHUP', this.onEarlySighup);
  }

  /** What SIGHUP does from now on, also one that has come; null: it ends the daemon. */
  setSighupHandler(reload: (() => Promise<void>) | null): void {
    const handler = reload === null ? () => this.requestStop('SIGHUP') : coalesceCalls(reload);
    // In this order: without any listener a SIGHUP would end the process, if only for a moment.
    process.on('SIGHUP', handler);
    process.removeListener('SIGHUP', this.onEarlySighup);
    if (this.hasPendingSighup) handler();
  }
}

/** Said at once, from before the daemon starts: who ends a process without waiting has no time for last words. */
export function exitOnUncaughtException(log: DaemonLog): void {
  process.once('uncaughtException', (error) => {
    log.error({ stack: error.stack ?? error.message }, 'internal error; exiting immediately');
    process.exit(EXIT.FAILED);
  });
}

/** However often it is asked for while it is at work: it is done once more, for all of them. */
function coalesceCalls(work: () => Promise<void>): () => void {
  let isPending = false;
  let isRunning = false;
  const drain = async (): Promise<void> => {
    isRunning = true;
    while (isPending) {
      isPending = false;
      await work();
    }
    isRunning = false;
  };
  return () => {
    isPending = true;
    if (!isRunning) void drain();
  };
}

export interface RunOptions {
  readonly log: DaemonLog;
  /** Made before the daemon was started. */
  readonly signals: SignalHandlers;
  /** On SIGHUP; without it SIGHUP ends the daemon, as it ends any program of a closed terminal. */
  readonly reload?: () => Promise<void>;
  /** Called when a signal would be heard: whoever is told may send one. */
  readonly ready?: () => void;
  /** Ends the run as SIGTERM would. */
  readonly ended?: Promise<void>;
  /** Told before anything is taken down, and again while a leg gets on with what it has to write. */
  readonly onStopping?: () => void;
  /** Left out: STOP_TIMEOUT_MS. */
  readonly stopTimeoutMs?: number;
}

/** Fulfilled with the exit code when the daemon has been stopped. */
export async function runUntilStopped(
  daemon: Pick<Daemon, 'stop' | 'progress'>,
  options: RunOptions,
): Promise<number> {
  const { log, signals, reload, ready, ended, stopTimeoutMs = STOP_TIMEOUT_MS } = options;
  signals.setSighupHandler(reload ?? null);
  ready?.();
  const clientGone = ended?.then(() => 'the client disconnected');
  const reason = await (clientGone === undefined
    ? signals.stopRequested
    : Promise.race([signals.stopRequested, clientGone]));
  log.info({ reason }, 'stopping');
  options.onStopping?.();
  return new Promise((resolve) => {
    const exit = (code: number): void => {
      clearInterval(progressTimer);
      resolve(code);
    };
    const onSecondSignal = (signal: string): void => {
      log.error(
        { signal },
        'second signal received; exiting without flushing. Dirty regions will be resynced at the next start',
      );
      exit(EXIT.FAILED);
    };
    for (const signal of ['SIGTERM', 'SIGINT']) process.once(signal, onSecondSignal);
    let progress = daemon.progress();
    let lastProgressMs = performance.now();
    const progressTimer = setInterval(() => {
      const before = progress;
      progress = daemon.progress();
      if (progress !== before) {
        lastProgressMs = performance.now();
        options.onStopping?.();
      } else if (performance.now() - lastProgressMs >= stopTimeoutMs) {
        log.error(
          {},
          'a leg is not responding; exiting without flushing. Dirty regions will be resynced at the next start',
        );
        exit(EXIT.FAILED);
      }
    }, stopTimeoutMs / STOP_PROGRESS_CHECKS).unref();
    daemon.stop().then(
      () => {
        log.info({}, 'stopped');
        exit(EXIT.DONE);
      },
      (error: unknown) => {
        log.error({ error: String(error) }, 'shutdown failed');
        exit(EXIT.FAILED);
      },
    );
  });
}
