// Tests the daemon's signal handling, and how long a stopping daemon waits for its legs.
import { setTimeout as sleep } from 'node:timers/promises';

import { runUntilStopped, SignalHandlers } from '../../../daemon/service/process.ts';
import type { DaemonLog } from '../../../daemon/host/log/log.ts';

/** The stop timeout: how long the daemon waits for its legs to make progress. */
const LIMIT_MS = 50;
const SIGNALS = ['SIGHUP', 'SIGINT', 'SIGTERM'] as const;

afterEach(() => SIGNALS.forEach((name) => process.removeAllListeners(name)));

/**
 * Stops a fake daemon. While the stop is pending, the daemon's progress counter is polled. The
 * counter advances for the first `progressPolls` polls, and the final flush completes at the 40th
 * poll. Returns the exit code, and how often systemd was asked to extend the stop timeout.
 */
async function runStop(
  progressPolls: number,
): Promise<readonly [code: number, extensions: number]> {
  const log = { info: () => undefined, error: () => undefined } as unknown as DaemonLog;
  let polls = 0;
  let extensions = 0;
  let completeFlush: () => void = () => undefined;
  const daemon = {
    stop: () => new Promise<string[]>((done) => (completeFlush = () => done([]))),
    progress: () => {
      polls += 1;
      if (polls === 40) completeFlush();
      return Math.min(polls, progressPolls);
    },
  };
  const onStopping = (): void => {
    extensions += 1;
  };
  const signals = new SignalHandlers();
  process.emit('SIGTERM');
  const options = { log, signals, onStopping, stopTimeoutMs: LIMIT_MS };
  return [await runUntilStopped(daemon, options), extensions];
}

it('waits beyond the stop timeout while a leg makes progress', async () => {
  expect(await runStop(Infinity)).toEqual([0, 40]);
});

it('exits with 1 once no leg makes progress', async () => {
  expect(await runStop(5)).toEqual([1, 5]);
});

it('never leaves SIGHUP without a listener, because the default action kills the process', () => {
  const listenerCounts: number[] = [];
  const onRemoveListener = (name: string): void => {
    if (name === 'SIGHUP') listenerCounts.push(process.listenerCount('SIGHUP'));
  };
  process.on('removeListener', onRemoveListener);
  try {
    new SignalHandlers().setSighupHandler(() => Promise.resolve());
  } finally {
    process.removeListener('removeListener', onRemoveListener);
  }
  expect(listenerCounts).toEqual([1]);
  expect(process.listenerCount('SIGHUP')).toBe(1);
});

it.each([
  ['stops the daemon if there is nothing to reload', null, 'SIGHUP'],
  ['triggers a reload', () => Promise.resolve(), 'SIGTERM'],
])('a SIGHUP that arrives before the handler is set %s', async (_, reload, reason) => {
  let reloads = 0;
  const signals = new SignalHandlers();
  process.emit('SIGHUP', 'SIGHUP');
  signals.setSighupHandler(
    reload &&
      (() => {
        reloads += 1;
        return reload();
      }),
  );
  process.emit('SIGTERM', 'SIGTERM');
  expect(await signals.stopRequested).toBe(reason);
  expect(reloads).toBe(reload === null ? 0 : 1);
});

it('runs one reload at a time, and merges the signals that arrive meanwhile into one reload', async () => {
  const resolvers: (() => void)[] = [];
  new SignalHandlers().setSighupHandler(
    () =>
      new Promise((done) => {
        resolvers.push(done);
      }),
  );
  for (let i = 0; i < 5; i += 1) process.emit('SIGHUP', 'SIGHUP');
  expect(resolvers).toHaveLength(1);
  resolvers[0]?.();
  await sleep(0);
  expect(resolvers).toHaveLength(2);
  resolvers[1]?.();
  await sleep(0);
  expect(resolvers).toHaveLength(2);
  process.emit('SIGHUP', 'SIGHUP');
  expect(resolvers).toHaveLength(3);
});
