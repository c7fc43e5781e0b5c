// A program that cannot end as it should ends all the same, at once, and its exit code says so: Node would wait for
// threads that sleep in the kernel.
import { existsSync, rmSync, writeFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

import { COMMAND } from '../../core/nbd/proto.ts';
import { request } from '../support/nbd/messages.ts';
import { Place } from '../support/process/sandbox.ts';
import {
  DAEMON_ARGS,
  isReady,
  start,
  startDaemon,
  startServe,
} from '../support/process/programs.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import type { Running } from '../support/process/test-process.ts';

const place = new Place();

/** A client that asks for megabytes and takes none keeps a clean stop waiting. */
async function client(): Promise<RawClient> {
  const one = await RawClient.open({ kind: 'unix', path: place.path('nbd.sock') }, 'data');
  const cookies = [1, 2, 3, 4, 5, 6, 7, 8];
  const reads = cookies.map((cookie) => request({ type: COMMAND.READ, cookie, length: 2 ** 20 }));
  one.send(Buffer.concat(reads));
  // The daemon has them when it answers: requests that it has not read yet would not keep it.
  await one.readReply();
  one.socket.pause();
  return one;
}

/** A mirror has timers, which wake its thread now and then; this sleeps until it is told something. */
function createDevice(): void {
  place.ok('create', 'data', '--table', `0 8192 linear ${place.path('leg')} 0`);
}

async function daemon(): Promise<Running> {
  const one = await startDaemon(place.folder);
  createDevice();
  return one;
}

const serve = (): Promise<Running> =>
  startServe(place.folder, '--linear', 'leg', '--socket', 'nbd.sock');

beforeEach(() => {
  writeFileSync(place.path('leg'), new Uint8Array(4 * 2 ** 20));
});

it.each([
  ['dmiod', daemon],
  ['dmio serve', serve],
])('%s obeys a second SIGTERM', async (_, begin) => {
  let { program, code } = await hurry(begin);
  // A clean stop waits 5 s for its clients: where the machine stood still as long, it was over.
  for (let again = 0; again < 3 && code === 0; again += 1) ({ program, code } = await hurry(begin));
  expect(code).toBe(1);
  expect(program.stderr).toContain('second signal received; exiting without flushing');
});

/** Two signals, and what it ended with. */
async function hurry(
  begin: () => Promise<Running>,
): Promise<{ readonly program: Running; readonly code: number | string }> {
  rmSync(place.path('state'), { recursive: true, force: true });
  const program = await begin();
  const { socket } = await client();
  program.signal('SIGTERM');
  // It does not listen any more when it has heard the first.
  await program.until(() => !existsSync(place.path('nbd.sock')));
  // Nor is there anything left to do but to wait for the client: the data plane sleeps.
  await sleep(500);
  const code = await program.stop('SIGTERM');
  socket.destroy();
  return { program, code };
}

it('a request that takes for ever does not keep the daemon from ending', async () => {
  const slow = await startDaemon(place.folder);
  // Its leg is on no disk: one that others write to gets on.
  place.ok('create', 'low', '--table', '0 8 zero');
  place.ok('create', 'data', '--table', '0 8 delay dm:low 0 3600000 dm:low 0 0 dm:low 0 0');
  const one = await RawClient.open({ kind: 'unix', path: place.path('nbd.sock') }, 'data');
  one.send(request({ type: COMMAND.READ, cookie: 1, length: 512 }));
  one.send(request({ type: COMMAND.FLUSH, cookie: 2 }));
  // The FLUSH is not held up: the READ before it is under way.
  expect((await one.readReply()).cookieLow).toBe(2);
  expect(await slow.stop()).toBe(0);
  expect(slow.stderr).toContain('device stopped with requests in flight');
});

it('a signal while it starts ends it cleanly, and the next one has nothing to copy', async () => {
  const first = await startDaemon(place.folder);
  place.ok('create', 'data', '--mirror', 'leg', 'b', '--log', 'core', '--size', '1M');
  place.ok('wait', 'data', '--in-sync');
  expect(await first.stop()).toBe(0);
  const early = start(place.folder, ...DAEMON_ARGS);
  // Its listeners are there before it says that it is ready.
  await early.until(() => existsSync(place.path('nbd.sock')));
  early.signal('SIGHUP');
  expect(await early.stop('SIGINT')).toBe(0);
  expect(early.stderr).toContain('"reason":"SIGINT"');
  await startDaemon(place.folder);
  expect(place.statusOf('data')).toMatchObject({ state: 'in-sync', resync: null });
});

it('a defect ends it, and is in the log', async () => {
  const code = 'process.on("SIGUSR2", () => { throw new Error("a planted defect"); })';
  const planted = `data:text/javascript,${encodeURIComponent(code)}`;
  const program = start(place.folder, '--import', planted, ...DAEMON_ARGS);
  await program.until(() => isReady(program));
  createDevice();
  expect(await program.stop('SIGUSR2')).toBe(1);
  expect(program.stderr).toContain('a planted defect');
});
