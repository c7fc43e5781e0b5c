// A daemon is killed while the server of a leg is at work on a write. The server carries it out later, when the next
// daemon has been started, and asked for a newer one.
import { existsSync, rmSync, writeFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

import { Place } from '../support/process/sandbox.ts';
import { startDaemon } from '../support/process/programs.ts';
import { freePort, SocketServer } from '../support/process/nbd-servers.ts';
import { runBeside, type Ran } from '../support/process/run.ts';
import type { Running } from '../support/process/test-process.ts';

const BLOCK = 4096;
const LENGTH = 2 * 2 ** 20;
const place = new Place();
let server: SocketServer | undefined;

afterEach(async () => server?.kill());

/**
 * nbdkit over far.img. If there is a file `hold` when block 0 is written, it becomes `held`, and the write waits until
 * that is gone; then there is `landed`.
 */
async function startServer(where: string | number): Promise<void> {
  const names = ['far.img', 'hold', 'held', 'landed'];
  const [file, hold, held, landed] = names.map((name) => place.path(name));
  writeFileSync(place.path('far.img'), new Uint8Array(LENGTH));
  const listens = typeof where === 'string' ? ['-U', where] : ['-i', '127.0.0.1', '-p', `${where}`];
  const io = 'bs=64k iflag=skip_bytes,count_bytes oflag=seek_bytes conv=notrunc status=none';
  const wait = `while [ -e ${held} ]; do sleep 0.05; done`;
  const write = `dd of=${file} seek=$4 ${io}`;
  const plugin = [
    ...['eval', `get_size=echo ${LENGTH}`, 'can_write=exit 0', 'can_flush=exit 0', 'flush=exit 0'],
    ...['thread_model=echo parallel', `pread=dd if=${file} skip=$4 count=$3 ${io}`],
    `pwrite=if [ $4 = 0 ] && mv ${hold} ${held} 2>&-; then ${wait}; ${write}; touch ${landed}; else ${write}; fi`,
  ];
  server = new SocketServer(place.folder, where, 'nbdkit', '-f', ...listens, ...plugin);
  await server.start();
}

async function untilHeld(): Promise<void> {
  while (!existsSync(place.path('held'))) await sleep(10);
}

async function letLand(): Promise<void> {
  rmSync(place.path('held'));
  while (!existsSync(place.path('landed'))) await sleep(10);
}

const write = (letter: string): Promise<Ran> =>
  runBeside(
    place.folder,
    ...['nbdsh', '-u', place.uriOf('data')],
    ...['-c', `h.pwrite(b'${letter}' * ${BLOCK}, 0); h.flush()`],
  );

const onSocket = (): string => place.path('far.sock');
const uriOf = (where: string | number): string =>
  typeof where === 'string' ? `nbd+unix:///?socket=${where}` : `nbd://127.0.0.1:${where}/`;

it.each([
  ['a mirror on a unix socket', onSocket, true],
  ['a linear device on TCP', freePort, false],
])('an old write does not land on a newer one: %s', async (_, placeOf, isMirror) => {
  const where = await placeOf();
  const inSync = (): unknown =>
    isMirror && place.ok('wait', 'data', '--in-sync', '--timeout', '60');
  await startServer(where);
  // What a killed daemon has used waits for no operator.
  writeFileSync(place.path('dmiod.toml'), 'auto-re-add = false\n');
  const start = (): Promise<Running> => startDaemon(place.folder, '--config', 'dmiod.toml');
  const killed = await start();
  const leg = uriOf(where);
  const what = isMirror
    ? ['--mirror', 'local.img', leg, '--size', '1M']
    : ['--table', `0 2048 linear ${leg} 0`];
  place.ok('create', 'data', ...what);
  inSync();
  writeFileSync(place.path('hold'), '');
  const old = write('A');
  await untilHeld();
  expect(await killed.stop('SIGKILL')).toBe('SIGKILL');
  expect((await old).code).not.toBe(0);

  const daemon = await start();
  // Where no other leg serves meanwhile it begins when the server is done.
  if (!isMirror) await letLand();
  while (place.statusOf('data').state === 'failed') await sleep(100);
  expect(await write('B')).toMatchObject({ code: 0, stderr: '' });
  if (isMirror) await letLand();
  inSync();
  expect(place.dataOf('far.img', BLOCK).toString()).toBe('B'.repeat(BLOCK));
  if (isMirror) expect(place.ok('scrub', 'data')).toContain('no mismatches');
  expect(await daemon.stop()).toBe(0);
  expect(existsSync(place.path('state/connections.json'))).toBe(false);
});
