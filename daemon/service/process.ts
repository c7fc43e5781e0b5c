/** A daemon as a process: signals in, exit code out. */
import { EXIT } from '../../core/control/error.ts';
import type { Daemon } from './daemon.ts';
import type { DaemonLog } from '../log/log.ts';

/** Longer than any drain; a leg that never answers must not keep the process for ever. One at work is waited for. */
const STOP_LIMIT_MS = 20_000;
/** A leg is seen so many times in that time. */
const STOP_LOOKS = 10;

/**
 * Signals from the first moment on: one that comes while the daemon starts is obeyed when it has started, so
 * that it too ends cleanly. A second one of a kind ends the process at once, as long as it starts.
 */
export class Signals {
  /** Which of them asked for the end. */
  readonly stop: Promise<string>;
  private readonly end: (reason: string) => void;
  private hungUp = false;
  private readonly heard = (): void => {
    this.hungUp = true;
  };

  constructor() {
    let end: (reason: string) => void = () => undefined;
    this.stop = new Promise((resolve) => {
      end = resolve;
    });
    this.end = end;
    for (const signal of ['SIGTERM', 'SIGINT']) process.once(signal, () => end(signal));
    process.on('SIGHUP', this.heard);
  }

  /** What SIGHUP does from now on, also one that has come; null: it ends the daemon. */
  hangUp(reload: (() => Promise<void>) | null): void {
    const act = reload === null ? () => this.end('SIGHUP') : oneAtATime(reload);
    // In this order: without any listener a SIGHUP would end the process, if only for a moment.
    process.on('SIGHUP', act);
    process.removeListener('SIGHUP', this.heard);
    if (this.hungUp) act();
  }
}

/** Said at once, from before the daemon starts: who ends a process without waiting has no time for last words. */
export function stopOnDefect(log: DaemonLog): void {
  process.once('uncaughtException', (error) => {
    log.error({ stack: error.stack ?? error.message }, 'internal error; exiting immediately');
    process.exit(EXIT.FAILED);
  });
}

/** However often it is asked for while it is at work: it is done once more, for all of them. */
function oneAtATime(work: () => Promise<void>): () => void {
  let isWanted = false;
  let isAtWork = false;
  const workOff = async (): Promise<void> => {
    isAtWork = true;
    while (isWanted) {
      isWanted = false;
      await work();
    }
    isAtWork = false;
  };
  return () => {
    isWanted = true;
    if (!isAtWork) void workOff();
  };
}

export interface RunOptions {
  readonly log: DaemonLog;
  /** Made before the daemon was started. */
  readonly signals: Signals;
  /** On SIGHUP; without it SIGHUP ends the daemon, as it ends any program of a closed terminal. */
  readonly reload?: () => Promise<void>;
  /** Called when a signal would be heard: whoever is told may send one. */
  readonly ready?: () => void;
  /** Ends the run as SIGTERM would. */
  readonly ended?: Promise<void>;
  /** Told before anything is taken down, and again while a leg gets on with what it has to write. */
  readonly stopping?: () => void;
  /** Left out: STOP_LIMIT_MS. */
  readonly stopLimitMs?: number;
}

/** Fulfilled with the exit code when the daemon has been stopped. */
export async function runUntilStopped(
  daemon: Pick<Daemon, 'stop' | 'progress'>,
  options: RunOptions,
): Promise<number> {
  const { log, signals, reload, ready, ended, stopLimitMs = STOP_LIMIT_MS } = options;
  signals.hangUp(reload ?? null);
  ready?.();
  const gone = ended?.then(() => 'the client disconnected');
  const reason = await (gone === undefined ? signals.stop : Promise.race([signals.stop, gone]));
  log.info({ reason }, 'stopping');
  options.stopping?.();
  return new Promise((end) => {
    const exit = (code: number): void => {
      clearInterval(look);
      end(code);
    };
    const hurry = (signal: string): void => {
      log.error(
        { signal },
        'second signal received; exiting without flushing. Dirty regions will be resynced at the next start',
      );
      exit(EXIT.FAILED);
    };
    for (const signal of ['SIGTERM', 'SIGINT']) process.once(signal, hurry);
    let progress = daemon.progress();
    let sinceMs = performance.now();
    const look = setInterval(() => {
      const before = progress;
      progress = daemon.progress();
      if (progress !== before) {
        sinceMs = performance.now();
        options.stopping?.();
      } else if (performance.now() - sinceMs >= stopLimitMs) {
        log.error(
          {},
          'a leg is not responding; exiting without flushing. Dirty regions will be resynced at the next start',
        );
        exit(EXIT.FAILED);
      }
    }, stopLimitMs / STOP_LOOKS).unref();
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
