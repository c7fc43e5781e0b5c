// Tests that misbehaving NBD clients do not disturb other clients or a clean shutdown. fio acts as
// the well-behaved client, and writes and verifies data while all kinds of bad clients run.
import { randomBytes } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

import type { DeviceStatus, EventStatus } from '../../core/control/status.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { describeOnEachEngine, startDaemon } from '../support/process/programs.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { runAsync, type RunResult } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { pollUntil } from '../support/util/poll.ts';

/** Half the size of the device. fio uses the first half, and the bad clients use the second. */
const HALF_SIZE_MIB = 16;
const sandbox = new Sandbox();

const status = (): DeviceStatus => sandbox.getStatus('data');

/**
 * Runs two fio jobs for two seconds, which issue verified random I/O to the first half of the
 * device. Returns fio's exit code and output.
 */
function runFio(): Promise<RunResult> {
  const args = [
    ...['--name=good', '--ioengine=nbd', `--uri=${sandbox.exportUri('data')}`, '--rw=randrw'],
    ...['--bs=4k', '--iodepth=16', '--numjobs=2', '--size=8M', '--offset_increment=8M'],
    ...['--time_based', '--runtime=2', '--verify=crc32c', '--verify_fatal=1'],
  ];
  return runAsync(sandbox.dir, 'fio', ...args);
}

const unixAddress = { kind: 'unix', path: '' } as const;
/** Opens a connection to the daemon's NBD socket without selecting an export. */
const connect = (): Promise<RawClient> =>
  RawClient.connect({ ...unixAddress, path: sandbox.path('nbd.sock') });
/** Opens a connection and completes the handshake for the export "data". */
const open = (): Promise<RawClient> =>
  RawClient.open({ ...unixAddress, path: sandbox.path('nbd.sock') }, 'data');
/** The byte offset of the second half of the device, which the bad clients access. */
const offset = HALF_SIZE_MIB * 2 ** 20;

/**
 * Each function misbehaves once on a new connection. It returns the client if the connection stays
 * open, so that the test can close the connection after fio has finished.
 */
const MISBEHAVIORS = {
  'disconnects in the middle of a payload': async () => {
    const client = await open();
    const length = 2 ** 20;
    client.send(encodeRequest({ type: COMMAND.WRITE, offset, length }, randomBytes(70_000)));
    await sleep(5);
    client.socket.destroy();
    return undefined;
  },
  'stalls in the middle of a payload': async () => {
    const client = await open();
    client.send(
      encodeRequest({ type: COMMAND.WRITE, offset, length: 2 ** 20 }, randomBytes(70_000)),
    );
    return client;
  },
  'never reads its replies': async () => {
    const client = await open();
    client.socket.pause();
    for (let cookie = 1; cookie <= 64; cookie += 1) {
      client.send(encodeRequest({ type: COMMAND.READ, cookie, offset, length: 2 ** 20 }));
    }
    return client;
  },
  'sends garbage for a handshake': async () => {
    const client = await connect();
    client.send(randomBytes(5000));
    await client.closed;
    return undefined;
  },
  'sends garbage for requests': async () => {
    const client = await open();
    client.send(randomBytes(5000));
    await client.closed;
    return undefined;
  },
  'disconnects with requests in flight': async () => {
    const client = await open();
    for (let cookie = 1; cookie <= 64; cookie += 1) {
      client.send(encodeRequest({ type: COMMAND.READ, cookie, offset, length: 2 ** 20 }));
    }
    await sleep(5);
    client.socket.destroy();
    return undefined;
  },
} satisfies Record<string, () => Promise<RawClient | undefined>>;

it('clients that disconnect, stall, send garbage or ignore replies do not disturb other clients', async () => {
  const daemon = await startDaemon(sandbox.dir);
  const createArgs = [
    'create',
    'data',
    '--mirror',
    'a.img',
    'b.img',
    '--size',
    `${2 * HALF_SIZE_MIB}M`,
  ];
  sandbox.ok(...createArgs, '--no-exclusive');
  let done = false;
  const fioResult = runFio().finally(() => (done = true));
  const badClients = Object.values(MISBEHAVIORS).map(async (misbehave) => {
    const leftOpen: RawClient[] = [];
    for (let i = 0; i < 200 && !done; i += 1) {
      const client = await misbehave();
      if (client !== undefined && leftOpen.push(client) === 8) break;
    }
    return leftOpen;
  });
  expect(await fioResult).toMatchObject({ code: 0, stderr: '' });
  for (const client of (await Promise.all(badClients)).flat()) client.socket.destroy();
  // The daemon must eventually close every connection whose client has gone.
  await pollUntil(() => status().connections === 0, { intervalMs: 50 });
  expect(status()).toMatchObject({ state: 'in-sync' });
  expect(await daemon.stop()).toBe(0);
});

it('stops cleanly although a connected client has requests that would run for minutes', async () => {
  const daemon = await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '8G');
  const client = await open();
  // Each CACHE request asks the daemon to prefetch almost 4 GiB.
  const length = 2 ** 32 - 2 ** 20;
  for (let cookie = 1; cookie <= 200; cookie += 1) {
    client.send(encodeRequest({ type: COMMAND.CACHE, cookie, length }));
  }
  await sleep(100);
  expect(await daemon.stop()).toBe(0);
  await client.closed;
});

describeOnEachEngine((engine) => {
  it('raises an event that names a client with a protocol error, and none for other disconnects', async () => {
    await startDaemon(sandbox.dir, '--engine', engine);
    for (const name of ['data', 'other'])
      sandbox.ok('create', name, '--mirror', `${name}.0`, `${name}.1`, '--size', '32M');
    const listEvents = async (): Promise<readonly EventStatus[]> => {
      await pollUntil(() =>
        ['data', 'other'].every((name) => sandbox.getStatus(name).connections === 0),
      );
      const lines = sandbox.ok('events', '--json').trim().split('\n');
      const events = lines.map((line) => JSON.parse(line) as EventStatus);
      return events.filter(({ kind }) => kind === 'client-dropped');
    };

    (await connect()).socket.destroy();
    const polite = await open();
    polite.send(encodeRequest({ type: COMMAND.DISC }));
    await polite.closed;
    await MISBEHAVIORS['sends garbage for a handshake']();
    await MISBEHAVIORS['disconnects in the middle of a payload']();
    await MISBEHAVIORS['disconnects with requests in flight']();
    expect(await listEvents()).toEqual([]);

    for (let i = 0; i < 20; i += 1) await MISBEHAVIORS['sends garbage for requests']();
    const greedy = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, 'other');
    greedy.send(encodeRequest({ type: COMMAND.WRITE, length: 2 ** 30 }));
    await greedy.closed;
    const client: unknown = expect.stringContaining(`(PID ${process.pid}, UID `);
    expect(await listEvents()).toMatchObject([
      { device: 'data', message: client, details: { client, cause: 'invalid-magic' } },
      { device: 'other', message: client, details: { client, cause: 'payload-too-large' } },
    ]);
  });
});
