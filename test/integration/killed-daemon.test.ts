// Tests that a delayed write from a killed daemon cannot overwrite newer data. The daemon is killed
// while the NBD server of a remote leg is still processing a write. The server completes that write
// only after a new daemon has started, and must not overwrite what the new daemon writes to the
// same block.
//
// A leg is a file or NBD export that stores a device's data, and a remote leg is an export. The
// daemon lists its connections to remote legs in state/connections.json, so that the next daemon
// knows which servers may still be executing old writes.
import { existsSync, rmSync, writeFileSync } from 'node:fs';

import { Sandbox } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { findFreePort, ServerProcess } from '../support/process/nbd-servers.ts';
import { runAsync, type RunResult } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';

const BLOCK = 4096;
/** The size of far.img in bytes. */
const LENGTH = 2 * 2 ** 20;
const sandbox = new Sandbox();
let server: ServerProcess | undefined;

afterEach(async () => server?.kill());

/**
 * Creates far.img filled with zeros, and starts nbdkit on it. `endpoint` is a socket path or a TCP
 * port. Marker files control one stalled write: if "hold" exists when offset 0 is written, the
 * server renames it to "held", waits until "held" is deleted, performs the write, and creates
 * "landed".
 */
async function startServer(endpoint: string | number): Promise<void> {
  const names = ['far.img', 'hold', 'held', 'landed'];
  const [file, hold, held, landed] = names.map((name) => sandbox.path(name));
  writeFileSync(sandbox.path('far.img'), new Uint8Array(LENGTH));
  const listenArgs =
    typeof endpoint === 'string' ? ['-U', endpoint] : ['-i', '127.0.0.1', '-p', `${endpoint}`];
  const io = 'bs=64k iflag=skip_bytes,count_bytes oflag=seek_bytes conv=notrunc status=none';
  const wait = `while [ -e ${held} ]; do sleep 0.05; done`;
  const write = `dd of=${file} seek=$4 ${io}`;
  const plugin = [
    ...['eval', `get_size=echo ${LENGTH}`, 'can_write=exit 0', 'can_flush=exit 0', 'flush=exit 0'],
    ...['thread_model=echo parallel', `pread=dd if=${file} skip=$4 count=$3 ${io}`],
    `pwrite=if [ $4 = 0 ] && mv ${hold} ${held} 2>&-; then ${wait}; ${write}; touch ${landed}; else ${write}; fi`,
  ];
  server = new ServerProcess(sandbox.dir, endpoint, 'nbdkit', '-f', ...listenArgs, ...plugin);
  await server.start();
}

/** Waits until the server has received the write to offset 0 and is holding it back. */
async function waitForStalledWrite(): Promise<void> {
  await pollUntil(() => existsSync(sandbox.path('held')));
}

/** Lets the stalled write proceed, and waits until it has reached far.img. */
async function releaseStalledWrite(): Promise<void> {
  rmSync(sandbox.path('held'));
  await pollUntil(() => existsSync(sandbox.path('landed')));
}

/**
 * Fills the first block of the device with `letter` and flushes, using nbdsh. Returns the result of
 * nbdsh without checking it.
 */
const write = (letter: string): Promise<RunResult> =>
  runAsync(
    sandbox.dir,
    ...['nbdsh', '-u', sandbox.exportUri('data')],
    ...['-c', `h.pwrite(b'${letter}' * ${BLOCK}, 0); h.flush()`],
  );

const socketPath = (): string => sandbox.path('far.sock');
const formatUri = (endpoint: string | number): string =>
  typeof endpoint === 'string' ? `nbd+unix:///?socket=${endpoint}` : `nbd://127.0.0.1:${endpoint}/`;

it.each([
  // Each row has a label, a function that returns the endpoint, and whether the device is a mirror.
  ['a mirror on a Unix socket', socketPath, true],
  ['a linear device on TCP', findFreePort, false],
])('a delayed old write does not overwrite a newer one: %s', async (_, getEndpoint, isMirror) => {
  const endpoint = await getEndpoint();
  const waitForSync = (): unknown =>
    isMirror && sandbox.ok('wait', 'data', '--in-sync', '--timeout', '60');
  await startServer(endpoint);
  // Disable the automatic re-add of failed legs. The remote leg must return anyway once the old
  // write has completed.
  writeFileSync(sandbox.path('dmiod.toml'), 'auto-re-add = false\n');
  const start = (): Promise<TestProcess> => startDaemon(sandbox.dir, '--config', 'dmiod.toml');
  const killed = await start();
  const leg = formatUri(endpoint);
  const deviceArgs = isMirror ? ['--mirror', 'local.img', leg, '--size', '1M'] : ['--linear', leg];
  sandbox.ok('create', 'data', ...deviceArgs);
  waitForSync();
  writeFileSync(sandbox.path('hold'), '');
  const oldWrite = write('A');
  await waitForStalledWrite();
  expect(await killed.stop('SIGKILL')).toBe('SIGKILL');
  expect((await oldWrite).code).not.toBe(0);

  const daemon = await start();
  // A linear device has no other leg to serve from, so it starts only after the server has finished
  // the old write.
  if (!isMirror) await releaseStalledWrite();
  await pollUntil(() => sandbox.getStatus('data').state !== 'failed', { intervalMs: 100 });
  expect(await write('B')).toMatchObject({ code: 0, stderr: '' });
  if (isMirror) await releaseStalledWrite();
  waitForSync();
  expect(sandbox.readLegData('far.img', BLOCK).toString()).toBe('B'.repeat(BLOCK));
  if (isMirror) expect(sandbox.ok('scrub', 'data')).toContain('no mismatches');
  expect(await daemon.stop()).toBe(0);
  expect(existsSync(sandbox.path('state/connections.json'))).toBe(false);
});
