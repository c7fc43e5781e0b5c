// The scheduled scrub must reach every mirror, however often the daemon stops in between.
import { writeFileSync } from 'node:fs';

import { dmio, startDaemon } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();

const LARGE_BYTES = 16 << 20;

/** Sets the maximum rate of the scrub of "a", where 0 means no limit. */
const limitRate = (resyncMaxRate: number) =>
  sandbox.call('set', { name: 'a', options: { resyncMinRate: 32 << 10, resyncMaxRate } });
const getScrub = async (name: string) => (await sandbox.queryStatus(name)).scrub;

async function reAddLeg(leg: string): Promise<void> {
  await sandbox.call('leg-re-add', { name: 'a', leg: sandbox.path(leg) });
  await sandbox.call('wait', { name: 'a' });
}

/** Starts a daemon with the mirrors "a" and "b", and a scrub of "a" that would take minutes. */
async function startSlowScrub() {
  const daemon = await startDaemon(sandbox.dir);
  for (const [name, sizeBytes] of Object.entries({ a: LARGE_BYTES, b: 1 << 20 })) {
    const from = sandbox.path(`${name}.0`);
    writeFileSync(from, Buffer.alloc(sizeBytes, 7));
    await sandbox.call('create', { name, mirror: [from, sandbox.path(`${name}.1`)], from });
    await sandbox.call('wait', { name });
  }
  await limitRate(64 << 10);
  sandbox.ok('scrub', 'a', '--background');
  return daemon;
}

it('continues a scrub after a restart, and then scrubs only the mirrors that are due', async () => {
  await (await startSlowScrub()).stop();
  await startDaemon(sandbox.dir);
  expect((await getScrub('a'))?.state).toBe('running');

  await limitRate(0);
  expect(JSON.parse(sandbox.ok('--json', 'scrub', '--due'))).toMatchObject({ name: 'b' });
  expect(await getScrub('a')).toMatchObject({ state: 'done', doneBytes: LARGE_BYTES });
  expect(sandbox.ok('scrub', '--due')).toBe('');
});

it('scrubs the other mirrors if the scrub of one is refused', async () => {
  await startSlowScrub();
  expect(dmio(sandbox.dir, 'scrub').code).toBe(5);
  expect((await getScrub('b'))?.state).toBe('done');
});

it('keeps a scrub due that has missed a leg, and repeats it when the leg is back', async () => {
  const daemon = await startSlowScrub();
  sandbox.ok('scrub', 'a', '--stop');
  await limitRate(0);
  sandbox.ok('leg', 'fail', 'a', 'a.1');
  expect(dmio(sandbox.dir, 'scrub', '--due').code).toBe(1);
  expect(await getScrub('a')).toMatchObject({ incomplete: true, atMs: null });
  expect(sandbox.ok('scrub', '--due')).toBe('');

  await reAddLeg('a.1');
  await daemon.stop();
  await startDaemon(sandbox.dir);
  expect(await getScrub('a')).toMatchObject({
    state: 'stopped',
    doneBytes: 0,
    atMs: null,
  });
  expect(sandbox.ok('scrub', '--due')).toContain('a: scrub done');
  expect((await getScrub('a'))?.atMs).toBeGreaterThan(0);
});

it('keeps the schedule while a third leg is away, and scrubs that leg when it is back', async () => {
  let daemon = await startDaemon(sandbox.dir);
  const restart = async (): Promise<void> => {
    await daemon.stop();
    daemon = await startDaemon(sandbox.dir);
  };
  sandbox.ok('create', 'a', '--mirror', 'a.0', 'a.1', 'a.2', '--size', '4M', '--assume-clean');
  sandbox.ok('leg', 'fail', 'a', 'a.2');
  expect(sandbox.ok('scrub', '--due')).toContain('incomplete');
  await restart();
  expect((await getScrub('a'))?.atMs).toBeGreaterThan(0);
  expect(sandbox.ok('scrub', '--due')).toBe('');

  await reAddLeg('a.2');
  expect(sandbox.ok('scrub', '--due')).toContain('a: scrub done');
});
