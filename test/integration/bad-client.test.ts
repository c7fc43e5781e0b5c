// One bad client never disturbs another: fio writes, reads back and verifies beside each kind of them.
import { randomBytes } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

import type { DeviceStatus } from '../../core/control/status.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { startDaemon } from '../support/process/programs.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { runAsync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { pollUntil } from '../support/util/poll.ts';

/** The good client's half of the device; the bad ones write to the other. */
const HALF_MIB = 16;
const sandbox = new Sandbox();

const status = (): DeviceStatus => sandbox.getStatus('data');

/** Its exit code, and all it complained of. */
async function runFio(): Promise<readonly [number | null, string]> {
  const args = [
    ...['--name=good', '--ioengine=nbd', `--uri=${sandbox.exportUri('data')}`, '--rw=randrw'],
    ...['--bs=4k', '--iodepth=16', '--numjobs=2', '--size=8M', '--offset_increment=8M'],
    ...['--time_based', '--runtime=2', '--verify=crc32c', '--verify_fatal=1'],
  ];
  const { code, stderr } = await runAsync(sandbox.dir, 'fio', ...args);
  return [code, stderr];
}

const unixAddress = { kind: 'unix', path: '' } as const;
const connect = (): Promise<RawClient> =>
  RawClient.connect({ ...unixAddress, path: sandbox.path('nbd.sock') });
const open = (): Promise<RawClient> =>
  RawClient.open({ ...unixAddress, path: sandbox.path('nbd.sock') }, 'data');
const offset = HALF_MIB * 2 ** 20;

/** Each does its worst once; what it leaves open is closed when the good client has ended. */
const MISBEHAVIORS: Readonly<Record<string, () => Promise<RawClient | undefined>>> = {
  'vanishes in mid-payload': async () => {
    const client = await open();
    const length = 2 ** 20;
    client.send(encodeRequest({ type: COMMAND.WRITE, offset, length }, randomBytes(70_000)));
    await sleep(5);
    client.socket.destroy();
    return undefined;
  },
  'stays in mid-payload': async () => {
    const client = await open();
    client.send(
      encodeRequest({ type: COMMAND.WRITE, offset, length: 2 ** 20 }, randomBytes(70_000)),
    );
    return client;
  },
  'reads megabytes and takes none': async () => {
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
  'asks and vanishes': async () => {
    const client = await open();
    for (let cookie = 1; cookie <= 64; cookie += 1) {
      client.send(encodeRequest({ type: COMMAND.READ, cookie, offset, length: 2 ** 20 }));
    }
    await sleep(5);
    client.socket.destroy();
    return undefined;
  },
};

it('clients that vanish, stall, send garbage, or take no reply disturb no other', async () => {
  const daemon = await startDaemon(sandbox.dir);
  const legs = ['create', 'data', '--mirror', 'a.img', 'b.img', '--size', `${2 * HALF_MIB}M`];
  sandbox.ok(...legs);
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
  expect(await fioResult).toEqual([0, '']);
  for (const client of (await Promise.all(badClients)).flat()) client.socket.destroy();
  // A connection that its client has left is closed; nothing of it stays.
  await pollUntil(() => status().connections === 0, { intervalMs: 50 });
  expect(status()).toMatchObject({ state: 'in-sync' });
  expect(await daemon.stop()).toBe(0);
});

it('requests that would go on for minutes, of a client that stays, keep nobody from a clean stop', async () => {
  const daemon = await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '8G');
  const client = await open();
  const length = 2 ** 32 - 2 ** 20;
  for (let cookie = 1; cookie <= 200; cookie += 1) {
    client.send(encodeRequest({ type: COMMAND.CACHE, cookie, length }));
  }
  await sleep(100);
  expect(await daemon.stop()).toBe(0);
  await client.closed;
});
