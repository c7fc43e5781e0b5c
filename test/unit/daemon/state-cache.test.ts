// Tests how the caches of the state directory are written behind and through, with a virtual clock.
import { mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { jest } from '@jest/globals';

import { HANG_MS, StateCache } from '../../../daemon/state/cache.ts';
import { StateCopies } from '../../../daemon/state/copies.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

let dir = '';
let file = '';
let cache: StateCache;
/** What the next writes do. */
let disk: 'works' | 'fails' | Promise<void>;
/** The content of each write that has begun. */
let attempts: string[];

const createCopies = () => new StateCopies(join(dir, 'state'), join(dir, 'run'));
const readAsNextDaemon = (): string => createCopies().read(file).toString();

function describeWrite(text: string, path = file) {
  const write = async (): Promise<void> => {
    attempts.push(text);
    if (disk === 'fails') throw Object.assign(new Error('full'), { code: 'ENOSPC' });
    await disk;
    writeFileSync(path, text);
  };
  return [path, Buffer.from(text), write] as const;
}

/** Makes writes hang, and returns a function that lets them continue. */
function freeze(): () => void {
  let thaw = (): void => undefined;
  disk = new Promise((resolve) => (thaw = resolve));
  return thaw;
}

beforeEach(() => {
  jest.useFakeTimers();
  dir = createTempDir();
  file = join(dir, 'state/file');
  mkdirSync(join(dir, 'state'));
  writeFileSync(file, 'old');
  cache = new StateCache(createCopies());
  cache.load(file);
  disk = 'works';
  attempts = [];
});
afterEach(() => {
  cache.close();
  jest.useRealTimers();
});

describe('a write behind that fails', () => {
  beforeEach(async () => {
    disk = 'fails';
    await cache.writeBehind(...describeWrite('first'));
  });

  it('is reported, and reaches the next daemon', () => {
    expect(cache.getError(file)).toBe('no space left on device');
    expect(readAsNextDaemon()).toBe('first');
  });

  it('is repeated with the latest content until it succeeds', async () => {
    await cache.writeBehind(...describeWrite('second'));
    await jest.advanceTimersToNextTimerAsync();
    disk = 'works';
    await jest.runAllTimersAsync();
    expect(attempts).toEqual(['first', 'second', 'second', 'second']);
    expect(cache.getError(file)).toBeNull();
  });

  it('is repeated once more when the daemon stops', async () => {
    disk = 'works';
    await cache.drain();
    expect(cache.isWritten(file)).toBe(true);
  });

  it('does not overwrite a later write through', async () => {
    disk = 'works';
    await cache.writeThrough(...describeWrite('second'));
    await jest.runAllTimersAsync();
    expect(attempts).toEqual(['first', 'second']);
    expect(readAsNextDaemon()).toBe('second');
  });

  it('does not bring back a file that an operator deletes after the daemon has stopped', () => {
    cache.close();
    rmSync(file);
    expect(readAsNextDaemon).toThrow('no such file');
  });
});

it('neither keeps nor repeats a write through that has failed', async () => {
  disk = 'fails';
  await expect(cache.writeThrough(...describeWrite('new'))).rejects.toThrow('full');
  await jest.runAllTimersAsync();
  expect(attempts).toEqual(['new']);
  expect(readAsNextDaemon()).toBe('old');
});

it('lets a write through wait for a slow disk', async () => {
  const thaw = freeze();
  const written = cache.writeThrough(...describeWrite('new'));
  await jest.advanceTimersByTimeAsync(10 * HANG_MS);
  thaw();
  await written;
  expect(readAsNextDaemon()).toBe('new');
});

it('waits for a hung disk only once, and then writes only the latest content of each file', async () => {
  const other = join(dir, 'state/other');
  const thaw = freeze();
  const first = cache.writeBehind(...describeWrite('first'));
  await jest.advanceTimersByTimeAsync(HANG_MS);
  await first;
  await cache.writeBehind(...describeWrite('second'));
  await cache.writeBehind(...describeWrite('third'));
  await cache.writeBehind(...describeWrite('other', other));
  await jest.advanceTimersByTimeAsync(10 * HANG_MS);
  expect(attempts).toEqual(['first', 'other']);
  expect(cache.getError(other)).toBe('the write hangs');

  thaw();
  await cache.drain();
  expect(attempts).toEqual(['first', 'other', 'third']);
  expect([cache.getError(file), cache.getError(other)]).toEqual([null, null]);
});

describe('after a daemon has ended with two writes in flight', () => {
  beforeEach(() => {
    freeze();
    for (const text of ['first', 'second']) void cache.writeBehind(...describeWrite(text));
    cache.close();
  });

  it.each(['old', 'first'])('the latest content supersedes a file with "%s"', (text) => {
    writeFileSync(file, text);
    expect(readAsNextDaemon()).toBe('second');
  });

  it("an operator's edit wins", () => {
    writeFileSync(file, 'edited');
    expect(readAsNextDaemon()).toBe('edited');
  });

  it('the next daemon completes the write', async () => {
    cache = new StateCache(createCopies());
    cache.load(file);
    await cache.drain();
    expect(readFileSync(file, 'utf8')).toBe('second');
  });
});
