// Tests a daemon whose state directory is on a filesystem that is read-only, full or out of inodes.
import { existsSync, mkdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';

import { needs } from '../support/capabilities.ts';
import {
  create,
  dmio,
  expectEqualData,
  expectPattern,
  expectRefused,
  legStates,
  ok,
  path,
  start,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../support/daemon/in-process.ts';
import { runOrThrow } from '../support/process/run.ts';

needs('mounts');

const remount = (options: string) =>
  runOrThrow('mount', ['-o', `remount,${options}`, path('state')]);

/** Takes the reserved space too, and then runs `fill` until the filesystem refuses. */
function exhaust(fill: (i: number) => void): void {
  rmSync('state/spare', { recursive: true });
  mkdirSync('state/filler');
  expect(() => {
    for (let i = 0; ; i += 1) fill(i);
  }).toThrow('ENOSPC');
}
const free = (): void => rmSync('state/filler', { recursive: true });

beforeEach(async () => {
  for (const dir of ['state', 'run']) mkdirSync(dir);
  await runOrThrow('mount', ['-t', 'tmpfs', '-o', 'size=1M,nr_inodes=400', 'tmpfs', path('state')]);
});
afterEach(async () => {
  await stop();
  await runOrThrow('umount', [path('state')]);
});

describe.each<[string, () => unknown, () => unknown]>([
  ['read-only', () => remount('ro'), () => remount('rw')],
  ['full', () => exhaust((i) => writeFileSync(`state/filler/${i}`, Buffer.alloc(4096))), free],
  ['out of inodes', () => exhaust((i) => writeFileSync(`state/filler/${i}`, '')), free],
])('a state directory that is %s', (kind, breakDir, repairDir) => {
  it.each([
    ['node', 'with'],
    ['auto', 'with'],
    ['auto', 'without'],
  ])('lets the %s engine run a mirror %s a runtime directory', async (engine, runtime) => {
    const startDaemon = (): Promise<void> =>
      start(`engine = "${engine}"`, runtime === 'with' ? path('run') : undefined);
    await startDaemon();
    await create();
    await stop();
    await breakDir();

    await startDaemon();
    await ok('leg fail data b.img');
    await write(1, 0, 2);
    await ok('leg re-add data b.img');
    await waitForSync();
    if (kind === 'read-only') {
      expect((await dmio('status data --check')).code).toBe(15);
      await expectRefused(1, 'cannot remove device data: the state directory', 'remove data');
      await expectRefused(
        1,
        'cannot create device new',
        'create new --mirror e.img f.img --size 1M',
      );
      expect(existsSync('e.img')).toBe(false);
    }
    await stop();
    expectEqualData('a.img', 'b.img');

    await startDaemon();
    expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
    await expectPattern(1, 0, 2);
    await repairDir();
    await waitUntil(async () => (await dmio('status data --check')).code === 0);
    if (runtime === 'with')
      await waitUntil(() => readFileSync('state/events', 'utf8').includes('leg-re-added'));
  });
});
