// What signals do, and how long a daemon that is told to end waits for its legs.
import { setTimeout as sleep } from 'node:timers/promises';

import { runUntilStopped, Signals } from '../../../daemon/service/process.ts';
import type { DaemonLog } from '../../../daemon/log/log.ts';

const LIMIT_MS = 50;
const NAMES = ['SIGHUP', 'SIGINT', 'SIGTERM'] as const;

afterEach(() => NAMES.forEach((name) => process.removeAllListeners(name)));

/** Its exit code, and how often systemd was asked for more time. `works`: looks at which a leg has got on. */
async function stop(works: number): Promise<readonly [code: number, asked: number]> {
  const log = { info: () => undefined, error: () => undefined } as unknown as DaemonLog;
  let looks = 0;
  let asked = 0;
  let flushed: () => void = () => undefined;
  const daemon = {
    stop: () => new Promise<void>((done) => (flushed = done)),
    progress: () => {
      looks += 1;
      if (looks === 40) flushed();
      return Math.min(looks, works);
    },
  };
  const stopping = (): void => {
    asked += 1;
  };
  const signals = new Signals();
  const how = { log, signals, ended: Promise.resolve(), stopping, stopLimitMs: LIMIT_MS };
  return [await runUntilStopped(daemon, how), asked];
}

it('waits for a leg that gets on, longer than for one that does not answer', async () => {
  expect(await stop(Infinity)).toEqual([0, 40]);
});

it('gives up when no leg gets on any more', async () => {
  expect(await stop(5)).toEqual([1, 5]);
});

it('somebody listens for SIGHUP at every moment: where nobody does, it ends the process', () => {
  const left: number[] = [];
  const look = (name: string): void => {
    if (name === 'SIGHUP') left.push(process.listenerCount('SIGHUP'));
  };
  process.on('removeListener', look);
  try {
    new Signals().hangUp(() => Promise.resolve());
  } finally {
    process.removeListener('removeListener', look);
  }
  expect(left).toEqual([1]);
  expect(process.listenerCount('SIGHUP')).toBe(1);
});

it.each([
  ['with nothing to reload ends the daemon', null, 'SIGHUP'],
  ['reloads', () => Promise.resolve(), 'SIGTERM'],
])('a SIGHUP that came before %s', async (_, reload, reason) => {
  let reloads = 0;
  const signals = new Signals();
  process.emit('SIGHUP', 'SIGHUP');
  signals.hangUp(
    reload &&
      (() => {
        reloads += 1;
        return reload();
      }),
  );
  process.emit('SIGTERM', 'SIGTERM');
  expect(await signals.stop).toBe(reason);
  expect(reloads).toBe(reload === null ? 0 : 1);
});

it('reloads one at a time, and once more for all that come meanwhile', async () => {
  const ends: (() => void)[] = [];
  new Signals().hangUp(
    () =>
      new Promise((done) => {
        ends.push(done);
      }),
  );
  for (let i = 0; i < 5; i += 1) process.emit('SIGHUP', 'SIGHUP');
  expect(ends).toHaveLength(1);
  ends[0]?.();
  await sleep(0);
  expect(ends).toHaveLength(2);
  ends[1]?.();
  await sleep(0);
  expect(ends).toHaveLength(2);
  process.emit('SIGHUP', 'SIGHUP');
  expect(ends).toHaveLength(3);
});
