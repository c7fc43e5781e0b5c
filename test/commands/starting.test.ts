// Tests what clients and commands see while a device is starting. The start is held by delaying the
// opening of its legs. test/integration/slow-start.test.ts uses legs that really hang.
import { existsSync } from 'node:fs';

import { SnapshotLayer } from '../../core/snapshot/layer.ts';
import { OpenLegs } from '../../daemon/legs/open-legs.ts';
import {
  dmio,
  expectIo,
  expectPattern,
  ok,
  path,
  reload,
  start,
  startMirror,
  status,
  stop,
  write,
} from '../support/daemon/in-process.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { pollUntil } from '../support/util/poll.ts';

const openLegs = OpenLegs.open.bind(OpenLegs);
const openLayer = SnapshotLayer.open.bind(SnapshotLayer);

afterEach(() => {
  OpenLegs.open = openLegs;
  SnapshotLayer.open = openLayer;
});

/**
 * Restarts the daemon, and returns once it accepts commands. The device `name` does not open its legs
 * until the returned function is called, which resolves when all devices have started.
 */
async function restartAndHold(name: string, config?: string): Promise<() => Promise<void>> {
  await stop();
  const { promise: released, resolve: release } = Promise.withResolvers<void>();
  let isHeld = false;
  OpenLegs.open = async (paths, options) => {
    if (options.device === name) {
      isHeld = true;
      await released;
    }
    return openLegs(paths, options);
  };
  const started = start(config);
  await pollUntil(() => isHeld, { intervalMs: 1 });
  return () => {
    release();
    return started;
  };
}

/** Returns a function that says whether the promise is still pending. */
function track(promise: Promise<unknown>): () => boolean {
  let isPending = true;
  void Promise.allSettled([promise]).then(() => (isPending = false));
  return () => isPending;
}

const connect = (name: string): Promise<RawClient> =>
  RawClient.open({ kind: 'unix', path: path('nbd.sock') }, name);

it('reports a starting device at once, and serves and creates other devices', async () => {
  await startMirror();
  await ok('create other --mirror c.img d.img --size 1M');
  const release = await restartAndHold('data');
  await ok('wait other --started');
  await expectIo('other', 'write -P 1 0 4k', 'read -P 1 0 4k');
  await ok('create new --mirror e.img f.img --size 1M');
  expect(await status()).toMatchObject({ state: 'starting', safe: false });
  expect(await ok('status')).toContain('data is STARTING');
  expect(await ok('ls')).toMatch(/^data .* STARTING/m);
  expect((await dmio('status --check')).code).toBe(11);
  expect((await dmio('wait data --started --timeout 0.01')).stderr).toContain('data is starting');
  await release();
  expect((await status()).state).toBe('in-sync');
});

it('makes clients wait for the start, for longer than the handshake timeout', async () => {
  await startMirror();
  await write(7, 0, 1);
  const release = await restartAndHold('data', '[limits]\nhandshake-seconds = 1\n');
  const clients = [connect('data'), connect('')];
  const idle = await RawClient.connect({ kind: 'unix', path: path('nbd.sock') });
  await idle.closed;
  await release();
  for (const client of await Promise.all(clients)) client.socket.destroy();
  await expectPattern(7, 0, 1);
});

it('makes commands wait that need the device, its name or its legs', async () => {
  await startMirror();
  const release = await restartAndHold('data');
  const commands = [
    'leg fail data b.img',
    'create data --mirror x.img y.img --size 1M',
    'create thief --mirror a.img z.img --size 16M --force',
    'assemble a.img b.img --name twin',
  ].map((line) => dmio(line));
  const pending = commands.map(track);
  await ok('create other --mirror c.img d.img --size 1M');
  expect(pending.map((isPending) => isPending())).toEqual([true, true, true, true]);
  await release();
  expect((await Promise.all(commands)).map(({ stderr }) => stderr)).toEqual([
    '',
    expect.stringContaining('already exists'),
    expect.stringContaining('already in use'),
    expect.stringContaining('already in use'),
  ]);
  expect((await status()).state).toBe('degraded');
});

it('applies a reload after the start', async () => {
  await startMirror();
  const release = await restartAndHold('data');
  const otherUid = (process.getuid?.() ?? 0) + 1;
  const reloaded = reload(`[device.data]\nallow = ["uid:${otherUid}"]\n`);
  await release();
  await reloaded;
  expect((await status()).state).toBe('in-sync');
  await expect(write(1, 0, 1)).rejects.toThrow();
});

it('ends waiting commands at a shutdown, and keeps the device for the next start', async () => {
  await startMirror();
  const release = await restartAndHold('data');
  const command = dmio('remove data');
  await ok('create other --mirror c.img d.img --size 1M');
  const stopped = stop();
  expect((await command).code).toBe(3);
  await release();
  await stopped;
  await start();
  expect((await status()).state).toBe('in-sync');
});

it('reports that the snapshot store is loading, and makes clients of a snapshot wait', async () => {
  await startMirror();
  await ok('snapshot create data@mon');
  await stop();
  let load: (() => void) | undefined;
  SnapshotLayer.open = (...args) => (load = () => openLayer(...args));
  // The node engine opens the layer in this thread, where the replacement above applies.
  const started = start('engine = "node"');
  await pollUntil(() => load !== undefined && existsSync('control.sock'), { intervalMs: 1 });
  const client = connect('data@mon');
  const cause = { code: 'starting' };
  expect(await status()).toMatchObject({ state: 'starting', cause });
  load?.();
  await started;
  (await client).socket.destroy();
  expect(await status()).toMatchObject({ state: 'in-sync', snapshots: { count: 1 } });
});
