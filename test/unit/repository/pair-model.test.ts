// Tests that the clients of the pair model catch a second writer. The volume is a plain nbdkit, which admits everyone.
import { mkdtempSync } from 'node:fs';
import { connect, createServer, type Server } from 'node:net';
import { join } from 'node:path';

import { COMMAND } from '../../../core/nbd/proto.ts';
import { Clients, type Client } from '../../model/pair/clients.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { MoveHost } from '../../support/process/move-hosts.ts';
import { createNbdkit, type ServerProcess } from '../../support/process/nbd-servers.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

/** The magic number, the flags and the type of a WRITE. */
const WRITE_HEADER = Buffer.from(encodeRequest({ type: COMMAND.WRITE }).subarray(0, 8));

const root = createTempDir();
const listeners: Server[] = [];
let dir: string;
let volume: ServerProcess;
let clients: Clients;

beforeEach(async () => {
  dir = mkdtempSync(join(root, 'hosts'));
  volume = await createNbdkit(dir, 'volume', '--no-sr', 'memory', '16M').start();
  clients = new Clients(1, () => undefined);
});

afterEach(async () => {
  await Promise.all([...clients.all].map((client) => client.kill()));
  for (const listener of listeners.splice(0)) listener.close();
  await volume.kill();
});

/** Starts a rival whose host hangs while it has the request or the reply of the first write. */
async function startRival(name: string, delayed?: 'request' | 'reply') {
  const held: (() => unknown)[] = [];
  let state: 'before' | 'hung' | 'after' = 'before';
  const listener = createServer((client) => {
    const server = connect(join(dir, 'volume.sock'));
    const directions = [
      ['request', client, server],
      ['reply', server, client],
    ] as const;
    for (const [kind, from, to] of directions)
      from
        .on('error', () => undefined)
        .on('close', () => to.destroy())
        .on('data', (bytes: Buffer) => {
          if (state === 'before' && bytes.includes(WRITE_HEADER)) state = 'hung';
          if (state === 'hung' && kind === delayed) held.push(() => to.write(bytes));
          else to.write(bytes);
        });
  });
  const host = new MoveHost(join(dir, name), { engine: 'node' });
  listeners.push(listener.listen(host.socket));
  clients.start(host);
  const client = clients.find(host) as Client;
  await pollUntil(() => held.length > 0 || client.writes > 0);
  const wakeHost = (): void => {
    state = 'after';
    for (const send of held) send();
  };
  return { client, wakeHost };
}

it.each([
  ['reply', true, 'a write has succeeded after the host was declared lost'],
  ['request', true, 'was acknowledged after the failover, but the volume lacks it'],
  ['reply', false, 'two writers'],
] as const)(
  'catches a second writer whose first %s was late (host declared lost: %s)',
  async (delayed, isLost, violation) => {
    const { client, wakeHost } = await startRival('a', delayed);
    client.mayBeRevoked = isLost;
    await startRival('b');
    wakeHost();
    await pollUntil(() => clients.failure !== undefined);
    expect(clients.failure?.message).toContain(violation);
  },
);
