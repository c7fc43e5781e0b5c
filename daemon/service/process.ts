/**
 * Runs the daemon as a process: handles signals, limits the time for shutdown, and determines the
 * exit code.
 *
 * SIGTERM and SIGINT start a clean shutdown, and abort a shutdown that is already in progress.
 * SIGHUP reloads the configuration if the caller supports that, and otherwise starts a clean
 * shutdown. SIGHUP never aborts a shutdown.
 */
import { EXIT } from '../../core/control/error.ts';
import type { Daemon } from './daemon.ts';
import type { DaemonLog } from '../host/log/log.ts';

/**
 * Shutdown is abandoned after this long without progress, so that an unresponsive leg cannot keep
 * the process alive forever. The value exceeds the 5 seconds that in-flight NBD requests get to
 * complete, so that waiting for those requests is not mistaken for a hang.
 */
const STOP_TIMEOUT_MS = 20_000;
const STOP_PROGRESS_CHECKS = 10;

/**
 * Installs the handlers for SIGTERM, SIGINT and SIGHUP. Construct this before the daemon starts. A
 * signal that arrives during startup is only remembered, and `runUntilStopped` acts on it after
 * startup, so that the daemon still stops cleanly.
 *
 * The SIGTERM and SIGINT handlers each fire only once. Sending the same signal a second time during
 * startup therefore has the default effect and kills the process. Repeated SIGHUPs during startup
 * count as one.
 */
export class SignalHandlers {
  /**
   * Resolves with the name of the first signal that requests a stop: SIGTERM, SIGINT, or SIGHUP if
   * SIGHUP has no reload action.
   */
  readonly stopRequested: Promise<string>;
  private readonly requestStop: (reason: string) => void;
  private hasPendingSighup = false;
  /** Remembers a SIGHUP that arrives before `setSighupHandler` has been called. */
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
   * Sets the action for SIGHUP, and runs that action now if a SIGHUP arrived during startup. Call
   * this once.
   * @param reload the action, or null to make SIGHUP resolve `stopRequested`. Reloads never
   *   overlap: any number of SIGHUPs during a reload cause one further reload.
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
 * Returns a function that starts `work` without waiting for it. Runs never overlap: any number of
 * calls while `work` is running cause exactly one further run. `work` must not reject.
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
   * Called once, after the SIGHUP action is set and before waiting for a stop request. The callback
   * announces that the daemon is serving, and a process that sees the announcement can safely send
   * a signal.
   */
  readonly ready?: () => void;
  /**
   * Called once just before shutdown begins, and again after each periodic check that finds
   * progress during shutdown. `dmiod` uses every call to extend systemd's stop timeout,
   * so that systemd does not kill the daemon during a slow flush.
   */
  readonly onStopping?: () => void;
  /** The time without progress after which shutdown is abandoned. Defaults to STOP_TIMEOUT_MS. */
  readonly stopTimeoutMs?: number;
}

/**
 * Waits for a stop signal, stops the daemon, and returns the exit code. The caller must then exit the
 * process.
 *
 * Returns EXIT.DONE after a clean shutdown. Logs an error and returns EXIT.FAILED in these cases:
 *
 * - `daemon.stop` fails, or the final flush of a device does.
 * - SIGTERM or SIGINT arrives during shutdown, whatever started the shutdown.
 * - The counter `daemon.progress()` does not change for `stopTimeoutMs`.
 *
 * In the last two cases, the function returns without waiting for the devices to be flushed.
 */
export async function runUntilStopped(
  daemon: Pick<Daemon, 'stop' | 'progress'>,
  options: RunOptions,
): Promise<number> {
  const { log, signals, reload, ready, stopTimeoutMs = STOP_TIMEOUT_MS } = options;
  signals.setSighupHandler(reload ?? null);
  ready?.();
  const reason = await signals.stopRequested;
  log.info({ reason }, 'stopping');
  options.onStopping?.();
  return new Promise((resolve) => {
    const exit = (code: number): void => {
      clearInterval(progressTimer);
      resolve(code);
    };
    const onAbortSignal = (signal: string): void => {
      log.error(
        { signal },
        'second signal received; exiting without flushing. Dirty regions will be resynced at the next start',
      );
      exit(EXIT.FAILED);
    };
    for (const signal of ['SIGTERM', 'SIGINT']) process.once(signal, onAbortSignal);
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
      (unflushed) => {
        if (unflushed.length === 0) log.info({}, 'stopped');
        else
          log.error(
            { devices: unflushed.join(' ') },
            'stopped, but the final flush failed, so recent writes may be lost',
          );
        exit(unflushed.length === 0 ? EXIT.DONE : EXIT.FAILED);
      },
      (error: unknown) => {
        log.error({ error: String(error) }, 'shutdown failed');
        exit(EXIT.FAILED);
      },
    );
  });
}
