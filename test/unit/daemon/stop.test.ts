// What signals do, and how long a daemon that is told to end waits for its legs.
import { setTimeout as sleep } from 'node:timers/promises';

import { runUntilStopped, SignalHandlers } from '../../../daemon/service/process.ts';
import type { DaemonLog } from '../../../daemon/log/log.ts';

const LIMIT_MS = 50;
const SIGNALS = ['SIGHUP', 'SIGINT', 'SIGTERM'] as const;

afterEach(() => SIGNALS.forEach((name) => process.removeAllListeners(name)));

/** Its exit code, and how often systemd was asked for more time. `works`: looks at which a leg has got on. */
async function runStop(progressPolls: number): Promise<readonly [code: number, asked: number]> {
  const log = { info: () => undefined, error: () => undefined } as unknown as DaemonLog;
  let polls = 0;
  let extensions = 0;
  let completeFlush: () => void = () => undefined;
  const daemon = {
    stop: () => new Promise<void>((done) => (completeFlush = done)),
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
  const options = { log, signals, ended: Promise.resolve(), onStopping, stopTimeoutMs: LIMIT_MS };
  return [await runUntilStopped(daemon, options), extensions];
}

it('waits for a leg that gets on, longer than for one that does not answer', async () => {
  expect(await runStop(Infinity)).toEqual([0, 40]);
});

it('gives up when no leg gets on any more', async () => {
  expect(await runStop(5)).toEqual([1, 5]);
});

it('somebody listens for SIGHUP at every moment: where nobody does, it ends the process', () => {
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
  ['with nothing to reload ends the daemon', null, 'SIGHUP'],
  ['reloads', () => Promise.resolve(), 'SIGTERM'],
])('a SIGHUP that came before %s', async (_, reload, reason) => {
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

it('reloads one at a time, and once more for all that come meanwhile', async () => {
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
