// Tests `--on-peer-loss` and `dmio confirm-fenced`, as seen by the operator and by clients. When a
// remote leg becomes unreachable, its host (the peer) may have taken over the mirror. The policy
// "wait-for-fence" therefore suspends client I/O until the leg returns or the operator confirms that
// the peer is fenced. An nbdkit process acts as the peer.
import { setTimeout as sleep } from 'node:timers/promises';

import { createNbdkit, type ServerProcess } from '../../support/process/nbd-servers.ts';
import {
  MIB,
  createSparseFile,
  expectPattern,
  waitForSync,
  runIo,
  ok,
  removeUnflushed,
  path,
  expectRefused,
  restart,
  start,
  status,
  stop,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';

let server: ServerProcess;
/**
 * Returns the URI of the remote leg, with a timeout of 3 seconds. The timeout is short because
 * tests wait for it, but long enough not to expire on a busy machine.
 */
const remoteUri = (): string => `nbd+unix:///?socket=${path('far.sock')}&timeout=3`;
/** Waits until the mirror has suspended client I/O in order to wait for an unreachable leg. */
const waitForIoSuspended = (): Promise<void> =>
  waitUntil(async () => (await status()).waitsFor.length > 0);

/**
 * Starts nbdkit and a daemon, and creates the mirror "data" from a.img and the remote leg, with
 * `policy` as the value of --on-peer-loss. Waits until the mirror is in sync, and then kills
 * nbdkit. The mirror has not noticed the loss yet when the function returns.
 */
async function startAndKillPeer(policy: string): Promise<void> {
  createSparseFile('far.img', 9 * MIB);
  server = await createNbdkit(path('.'), 'far', 'file', path('far.img')).start();
  await start('re-add-delay = 600\n');
  await ok(`create data --size 8M --on-peer-loss ${policy} --mirror a.img`, remoteUri());
  await waitForSync();
  await server.kill();
}

afterEach(() => server.kill());

it('suspends I/O and refuses changes until the peer is confirmed as fenced', async () => {
  await startAndKillPeer('wait-for-fence');
  const written = write(1, 0, 1);
  await waitForIoSuspended();
  expect(await status()).toMatchObject({
    state: 'suspended',
    onPeerLoss: 'wait-for-fence',
    waitsFor: [remoteUri()],
  });
  const hint =
    'is available again. If the other host has served the mirror alone, continuing here loses its writes. To continue now, fence the other host. Afterward, run: dmio confirm-fenced data';
  expect((await ok('status')).replace(/\n {2,}/g, ' ')).toContain(
    `I/O is suspended until ${remoteUri()} ${hint}\n`,
  );
  for (const line of [
    'leg add data c.img --create',
    'leg fail data 1',
    'leg remove data 1',
    'suspend data',
    'resize data',
    'scrub data',
    'set data --checksums off',
  ]) {
    await expectRefused(5, hint, line);
  }
  expect(await ok('confirm-fenced data')).toBe(`data is no longer waiting for ${remoteUri()}\n`);
  await written;
  expect(await ok('--json events')).toMatch(/"device-io-suspended"[^]*"device-io-resumed"/);
  expect(await ok('confirm-fenced data')).toBe('data is not waiting for any leg; nothing to do\n');
  await restart();
  expect(await status()).toMatchObject({
    state: 'degraded',
    onPeerLoss: 'wait-for-fence',
    waitsFor: [],
  });
});

it('refuses a token from before the leg returned or the mirror restarted', async () => {
  const loseLeg = async (): Promise<{ token: string; written: Promise<unknown> }> => {
    // A restart disconnects the waiting client.
    const written = runIo('data', 'write -P 1 0 4k').catch(() => undefined);
    await waitForIoSuspended();
    return { token: (await status()).legStatesToken ?? '', written };
  };
  const expectOutdated = async (token: string): Promise<void> => {
    await expectRefused(5, 'since the token was read', `confirm-fenced data --if-token ${token}`);
    expect((await status()).waitsFor).toEqual([remoteUri()]);
  };
  await startAndKillPeer('wait-for-fence');
  const first = await loseLeg();
  await server.start();
  await first.written;
  await waitForSync();
  await server.kill();
  const second = await loseLeg();
  await expectOutdated(first.token);
  await restart();
  await second.written;
  const afterRestart = (await status()).legStatesToken ?? '';
  await expectOutdated(second.token);
  await restart();
  await expectOutdated(afterRestart);
  await ok(`confirm-fenced data --if-token ${(await status()).legStatesToken}`);
  await write(2, 0, 1);
});

it('accepts confirm-fenced before the mirror has noticed the loss of the peer', async () => {
  await startAndKillPeer('wait-for-fence');
  expect(await ok('confirm-fenced data')).toBe(`data is no longer waiting for ${remoteUri()}\n`);
  await write(1, 0, 1);
});

it('resumes I/O as soon as the leg returns, even after a suspend command was refused', async () => {
  await startAndKillPeer('wait-for-fence');
  const written = write(2, 0, 1);
  await waitUntil(async () => (await status()).connections > 0);
  await expectRefused(5, 'dmio confirm-fenced data', 'suspend data');
  await server.start();
  await written;
  await waitForSync();
  await expectPattern(2, 0, 1);
});

it('can be stopped, started, removed and assembled while waiting for the peer', async () => {
  await startAndKillPeer('wait-for-fence');
  await stop();
  await start();
  expect((await status()).waitsFor).toEqual([remoteUri()]);
  const errors = runIo('data', 'write -P 1 0 4k');
  await waitUntil(async () => (await status()).connections > 0);
  await removeUnflushed('data');
  expect(await errors).toHaveLength(1);
  expect(await ok('assemble a.img --on-peer-loss wait-for-fence')).toContain(
    'I/O is suspended until',
  );
  await ok('confirm-fenced data 1');
  await write(3, 0, 1);
  await expectRefused(2, 'continue or wait-for-fence', 'assemble a.img --on-peer-loss never');
  await expectRefused(
    2,
    'requires a writable mirror',
    'create x --mirror a b --read-only --on-peer-loss wait-for-fence',
  );
});

it('waits for the last leg beyond four timeouts, until it returns or the mirror is removed', async () => {
  const uri = `nbd+unix:///?socket=${path('far.sock')}&timeout=1`;
  const waitUntilUnreachable = (): Promise<void> =>
    waitUntil(async () => (await status()).legs[0]?.cause?.code === 'timeout');
  createSparseFile('far.img', 9 * MIB);
  server = await createNbdkit(path('.'), 'far', 'file', path('far.img')).start();
  await start();
  await ok(
    'create data --size 8M --assume-clean --checksums off --on-peer-loss wait-for-fence --mirror',
    uri,
  );
  await ok('suspend data');
  await ok('resume data');
  await server.kill();
  const written = write(1, 0, 1);
  await waitUntilUnreachable();
  await expectRefused(5, `I/O is waiting for ${uri}`, 'resize data');
  // The absence of a timeout has no event to wait for.
  await sleep(4500);
  await server.start();
  await written;
  await expectPattern(1, 0, 1);

  await waitUntil(async () => (await status()).legs[0]?.cause === null);
  await ok('suspend data');
  await ok('resume data');
  await server.kill();
  const suspended = expectRefused(1, 'data', 'suspend data');
  await waitUntilUnreachable();
  await expectRefused(5, 'busy with another operation', 'remove data --force');
  await suspended;
  await removeUnflushed('data');
});
