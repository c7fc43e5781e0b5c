// A program that cannot end as it should ends all the same, at once, and its exit code says so: Node would wait for
// threads that sleep in the kernel.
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

const sandbox = new Sandbox();

/** A client that asks for megabytes and takes none keeps a clean stop waiting. */
async function openStalledClient(): Promise<RawClient> {
  const stalled = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, 'data');
  const cookies = [1, 2, 3, 4, 5, 6, 7, 8];
  const reads = cookies.map((cookie) =>
    encodeRequest({ type: COMMAND.READ, cookie, length: 2 ** 20 }),
  );
  stalled.send(Buffer.concat(reads));
  // The daemon has them when it answers: requests that it has not read yet would not keep it.
  await stalled.readReply();
  stalled.socket.pause();
  return stalled;
}

/** A mirror has timers, which wake its thread now and then; this sleeps until it is told something. */
function createDevice(): void {
  sandbox.ok('create', 'data', '--table', `0 8192 linear ${sandbox.path('leg')} 0`);
}

async function startDaemonWithDevice(): Promise<TestProcess> {
  const started = await startDaemon(sandbox.dir);
  createDevice();
  return started;
}

const serve = (): Promise<TestProcess> =>
  startServe(sandbox.dir, '--linear', 'leg', '--socket', 'nbd.sock');

beforeEach(() => {
  writeFileSync(sandbox.path('leg'), new Uint8Array(4 * 2 ** 20));
});

it.each([
  ['dmiod', startDaemonWithDevice],
  ['dmio serve', serve],
])('%s obeys a second SIGTERM', async (_, launch) => {
  let { program, code } = await signalTwice(launch);
  // A clean stop waits 5 s for its clients: where the machine stood still as long, it was over.
  for (let attempt = 0; attempt < 3 && code === 0; attempt += 1)
    ({ program, code } = await signalTwice(launch));
  expect(code).toBe(1);
  expect(program.stderr).toContain('second signal received; exiting without flushing');
});

/** Two signals, and what it ended with. */
async function signalTwice(
  launch: () => Promise<TestProcess>,
): Promise<{ readonly program: TestProcess; readonly code: number | string }> {
  rmSync(sandbox.path('state'), { recursive: true, force: true });
  const program = await launch();
  const { socket } = await openStalledClient();
  program.signal('SIGTERM');
  // It does not listen any more when it has heard the first.
  await program.waitUntil(() => !existsSync(sandbox.path('nbd.sock')));
  // Nor is there anything left to do but to wait for the client: the data plane sleeps.
  await sleep(500);
  const code = await program.stop('SIGTERM');
  socket.destroy();
  return { program, code };
}

it('a request that takes for ever does not keep the daemon from ending', async () => {
  const slow = await startDaemon(sandbox.dir);
  // Its leg is on no disk: one that others write to gets on.
  sandbox.ok('create', 'low', '--table', '0 8 zero');
  sandbox.ok('create', 'data', '--table', '0 8 delay dm:low 0 3600000 dm:low 0 0 dm:low 0 0');
  const rawClient = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, 'data');
  rawClient.send(encodeRequest({ type: COMMAND.READ, cookie: 1, length: 512 }));
  rawClient.send(encodeRequest({ type: COMMAND.FLUSH, cookie: 2 }));
  // The FLUSH is not held up: the READ before it is under way.
  expect((await rawClient.readReply()).cookieLow).toBe(2);
  expect(await slow.stop()).toBe(0);
  expect(slow.stderr).toContain('device stopped with requests in flight');
});

it('a signal while it starts ends it cleanly, and the next one has nothing to copy', async () => {
  const first = await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'leg', 'b', '--log', 'core', '--size', '1M');
  sandbox.ok('wait', 'data', '--in-sync');
  expect(await first.stop()).toBe(0);
  const early = startProgram(sandbox.dir, ...DAEMON_ARGS);
  // Its listeners are there before it says that it is ready.
  await early.waitUntil(() => existsSync(sandbox.path('nbd.sock')));
  early.signal('SIGHUP');
  expect(await early.stop('SIGINT')).toBe(0);
  expect(early.stderr).toContain('"reason":"SIGINT"');
  await startDaemon(sandbox.dir);
  expect(sandbox.getStatus('data')).toMatchObject({ state: 'in-sync', resync: null });
});

it('a defect ends it, and is in the log', async () => {
  const code = 'process.on("SIGUSR2", () => { throw new Error("a planted defect"); })';
  const injected = `data:text/javascript,${encodeURIComponent(code)}`;
  const program = startProgram(sandbox.dir, '--import', injected, ...DAEMON_ARGS);
  await program.waitUntil(() => isReady(program));
  createDevice();
  expect(await program.stop('SIGUSR2')).toBe(1);
  expect(program.stderr).toContain('a planted defect');
});
