// Tests that dmiod and `dmio serve` exit promptly, with the right exit code, when a normal shutdown
// is blocked or interrupted. This needs special handling because Node.js would wait at exit for
// threads that are blocked in the kernel.
import { existsSync, rmSync, writeFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import {
  DAEMON_ARGS,
  isReady,
  startProgram,
  startDaemon,
  startServe,
} from '../support/process/programs.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { createNbdkit } from '../support/process/nbd-servers.ts';

const sandbox = new Sandbox();

/**
 * Opens a client that requests 8 MiB and stops reading after the header of the first reply. The
 * unsent replies delay a clean shutdown.
 */
async function openStalledClient(): Promise<RawClient> {
  const stalled = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, 'data');
  const cookies = [1, 2, 3, 4, 5, 6, 7, 8];
  const reads = cookies.map((cookie) =>
    encodeRequest({ type: COMMAND.READ, cookie, length: 2 ** 20 }),
  );
  stalled.send(Buffer.concat(reads));
  // The first reply shows that the daemon has read the requests. Unread requests would not delay
  // the shutdown.
  await stalled.readReply();
  stalled.socket.pause();
  return stalled;
}

/**
 * Creates the linear device "data", whose I/O thread sleeps until it has work, so that the exit has
 * to cope with a sleeping thread. A mirror would hide such a hang, because its timers wake the
 * thread periodically.
 */
function createDevice(): void {
  sandbox.ok('create', 'data', '--linear', sandbox.path('leg'));
}

async function startDaemonWithDevice(): Promise<TestProcess> {
  const started = await startDaemon(sandbox.dir);
  createDevice();
  return started;
}

/**
 * Starts `dmio serve`, which exports the file "leg" as the device "data" without a separate daemon.
 */
const serve = (): Promise<TestProcess> =>
  startServe(sandbox.dir, '--linear', 'leg', '--socket', 'nbd.sock');

beforeEach(() => {
  writeFileSync(sandbox.path('leg'), new Uint8Array(4 * 2 ** 20));
});

it.each([
  ['dmiod', startDaemonWithDevice],
  ['dmio serve', serve],
])('%s exits immediately on a second SIGTERM', async (_, launch) => {
  let { program, code } = await signalTwice(launch);
  // A clean shutdown waits 5 s for clients. Retry if the machine stalled for so long that the
  // shutdown completed before the second signal.
  for (let attempt = 0; attempt < 3 && code === 0; attempt += 1)
    ({ program, code } = await signalTwice(launch));
  expect(code).toBe(1);
  expect(program.stderr).toContain('second signal received; exiting without flushing');
});

/**
 * Deletes the state directory of any earlier attempt, starts a program with `launch`, connects a
 * stalled client, and sends SIGTERM twice. Returns the process and its exit code or signal.
 */
async function signalTwice(
  launch: () => Promise<TestProcess>,
): Promise<{ readonly program: TestProcess; readonly code: number | string }> {
  rmSync(sandbox.path('state'), { recursive: true, force: true });
  const program = await launch();
  const { socket } = await openStalledClient();
  program.signal('SIGTERM');
  // The program removes its socket when it handles the first signal.
  await program.waitUntil(() => !existsSync(sandbox.path('nbd.sock')));
  // Give the I/O thread time to go to sleep while the shutdown waits for the stalled client.
  await sleep(500);
  const code = await program.stop('SIGTERM');
  socket.destroy();
  return { program, code };
}

it('exits with 1 if a request never completes, which prevents the final flush', async () => {
  const slow = await startDaemon(sandbox.dir);
  // The server holds each read while the file "hold" exists, and the URI allows that for an hour.
  const server = await createNbdkit(
    sandbox.dir,
    'slow',
    'eval',
    'get_size=echo 1M',
    'pread=while [ -e hold ]; do touch held; sleep 0.1; done; head -c $3 /dev/zero',
    'pwrite=cat >/dev/null',
    'flush=true',
  ).start();
  try {
    sandbox.ok(
      'create',
      'data',
      '--linear',
      `nbd+unix:///?socket=${sandbox.path('slow.sock')}&timeout=3600`,
    );
    const rawClient = await RawClient.open(
      { kind: 'unix', path: sandbox.path('nbd.sock') },
      'data',
    );
    writeFileSync(sandbox.path('hold'), '');
    rawClient.send(encodeRequest({ type: COMMAND.READ, cookie: 1, length: 512 }));
    await slow.waitUntil(() => existsSync(sandbox.path('held')));
    expect(await slow.stop()).toBe(1);
    expect(slow.stderr).toContain('device stopped with requests in flight');
  } finally {
    rmSync(sandbox.path('hold'), { force: true });
    await server.kill();
  }
});

it('stops cleanly on a signal during startup, so that the next start needs no resync', async () => {
  const first = await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'leg', 'b', '--size', '1M');
  sandbox.ok('wait', 'data', '--in-sync');
  expect(await first.stop()).toBe(0);
  const early = startProgram(sandbox.dir, ...DAEMON_ARGS);
  // The sockets exist before the daemon reports that it is ready, so the signals arrive during
  // startup.
  await early.waitUntil(() => existsSync(sandbox.path('nbd.sock')));
  early.signal('SIGHUP');
  expect(await early.stop('SIGINT')).toBe(0);
  expect(early.stderr).toContain('"reason":"SIGINT"');
  await startDaemon(sandbox.dir);
  expect(sandbox.getStatus('data')).toMatchObject({ state: 'in-sync', resync: null });
});

it('logs an uncaught exception and exits with code 1', async () => {
  const code = 'process.on("SIGUSR2", () => { throw new Error("an injected error"); })';
  const injected = `data:text/javascript,${encodeURIComponent(code)}`;
  const program = startProgram(sandbox.dir, '--import', injected, ...DAEMON_ARGS);
  await program.waitUntil(() => isReady(program));
  createDevice();
  expect(await program.stop('SIGUSR2')).toBe(1);
  expect(program.stderr).toContain('an injected error');
});
