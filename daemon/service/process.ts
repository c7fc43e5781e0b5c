/**
 * Runs the daemon as a process: handles signals, limits the time for shutdown, and determines the
 * exit code.
 */
import { EXIT } from '../../core/control/error.ts';
import type { Daemon } from './daemon.ts';
import type { DaemonLog } from '../log/log.ts';

/**
 * Shutdown is abandoned after this long without progress, so that an unresponsive leg (backing
 * device) cannot keep the process alive forever. The value exceeds the time allowed for draining
 * requests.
 */
const STOP_TIMEOUT_MS = 20_000;
/** The number of progress checks within one timeout period. */
const STOP_PROGRESS_CHECKS = 10;

/**
 * Catches signals from before the daemon starts. A signal that arrives during startup is handled
 * after startup, so that the daemon still stops cleanly. A repeated SIGTERM or SIGINT during
 * startup kills the process immediately.
 */
export class SignalHandlers {
  /** Resolves with the name of the first signal that requests a stop. */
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

  /**
   * Sets the action for SIGHUP, and runs it if a SIGHUP arrived during startup. With null, SIGHUP
   * stops the daemon.
   */
  setSighupHandler(reload: (() => Promise<void>) | null): void {
    const handler = reload === null ? () => this.requestStop('SIGHUP') : coalesceCalls(reload);
    // Add the new listener first, because a SIGHUP would kill the process while there is no
    // listener.
    process.on('SIGHUP', handler);
    process.removeListener('SIGHUP', this.onEarlySighup);
    if (this.hasPendingSighup) handler();
  }
}

/**
 * Makes the process log an uncaught exception and exit immediately, without a clean shutdown. Call
 * this before the daemon starts, so that exceptions during startup are logged too.
 */
export function exitOnUncaughtException(log: DaemonLog): void {
  process.once('uncaughtException', (error) => {
    log.error({ stack: error.stack ?? error.message }, 'internal error; exiting immediately');
    process.exit(EXIT.FAILED);
  });
}

/**
 * Returns a function that starts `work`. Any number of calls while `work` is running cause exactly
 * one further run.
 */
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
  /** The handlers that were installed before the daemon started. */
  readonly signals: SignalHandlers;
  /** Called on SIGHUP. If omitted, SIGHUP stops the daemon, as is usual when a terminal closes. */
  readonly reload?: () => Promise<void>;
  /**
   * Called once the signal handlers are in place, so that a process that is notified can safely
   * send a signal.
   */
  readonly ready?: () => void;
  /** Stops the daemon like SIGTERM when this promise resolves. */
  readonly ended?: Promise<void>;
  /**
   * Called before shutdown begins, and again whenever a leg has made writeback progress during
   * shutdown.
   */
  readonly onStopping?: () => void;
  /** Defaults to STOP_TIMEOUT_MS. */
  readonly stopTimeoutMs?: number;
}

/**
 * Waits for a stop request, stops the daemon, and returns the exit code. Returns a failure code
 * without waiting further if a second signal arrives or shutdown makes no progress for
 * `stopTimeoutMs`.
 */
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
