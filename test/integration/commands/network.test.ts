// Tests the connection limits, memory limits and access rules in the daemon's config file, and that
// a reload applies changes to them. test/unit/net covers the meaning of each rule, and test/integration/interop
// covers TLS with real peers.
//
// `runIo` returns the failed commands with their NBD errors, where 1 is EPERM.
import { statSync, writeFileSync } from 'node:fs';

import type { StatsReport } from '../../../core/control/status.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { formatNbdUri } from '../../../daemon/nbd/server/address.ts';
import { runAsync } from '../../support/process/run.ts';
import { OTHER_UID } from '../../support/capabilities.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import {
  MIB,
  getDaemon,
  log,
  path,
  start,
  reload,
  ok,
  status,
  expectIo,
  runIo,
  createSparseFile,
} from '../../support/daemon/in-process.ts';

/** The config file section for the device "disk". It comes last, so that a test can append keys. */
const DISK = '\n[device.disk]\n';
const uid = process.getuid?.() ?? 0;
const clients: RawClient[] = [];

beforeEach(() => createSparseFile('disk.img', 64 * MIB));
afterEach(() => {
  for (const { socket } of clients.splice(0)) socket.destroy();
});

async function startWithDisk(config: string): Promise<void> {
  await start(config);
  await ok('create disk --linear disk.img');
}

/** Connects a client to the export "disk". The connection stays open until the test ends. */
async function open(): Promise<RawClient> {
  const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'disk');
  clients.push(client);
  return client;
}

/** Checks that a new client cannot connect and read. */
const expectRejected = (): Promise<void> =>
  expect(expectIo('disk', 'read -P 0 0 512')).rejects.toThrow();

describe('[limits]', () => {
  /** Returns a config file with the device "disk" and the given maximum numbers of connections. */
  const limits = (total: number, perClient: number): string =>
    `[limits]\nconnections = ${total}\nconnections-per-client = ${perClient}${DISK}`;

  it('limits the connections in total and per client', async () => {
    await startWithDisk(limits(3, 2));
    for (const _ of [1, 2]) await open();
    await expectRejected();
    await log.waitFor(
      '"why":"limit of 2 connections per client reached. To allow more, raise connections-per-client in [limits]',
    );
    await reload(limits(3, 4));
    await open();
    await expectRejected();
    await log.waitFor(
      '"why":"limit of 3 connections reached. To allow more, raise connections in [limits]',
    );
    await reload(limits(4, 4));
    await open();
  });

  it('evicts a client that is still in the handshake to admit a new client', async () => {
    await startWithDisk(limits(3, 3));
    for (const _ of [1, 2, 3]) {
      clients.push(await RawClient.connect({ kind: 'unix', path: path('nbd.sock') }));
    }
    await expectIo('disk', 'read -P 0 0 512');
    await log.waitFor(
      'the connection limit was reached, and this client had not selected an export yet',
    );
  });

  it('allows more than the default 256 connections to one device', async () => {
    await startWithDisk(limits(400, 400));
    const connections = await Promise.all(Array.from({ length: 300 }, open));
    for (const client of connections)
      client.send(encodeRequest({ type: COMMAND.READ, length: 512 }));
    for (const client of connections) expect((await client.readReply()).error).toBe(0);
    expect((await status('disk')).connections).toBe(300);
  });

  it('limits the memory used for a client that does not read its replies', async () => {
    const memory = (perConnection: string): string =>
      `[limits]\nmemory-per-connection = "${perConnection}"${DISK}`;
    /**
     * Opens a connection and sends 60 reads of 256 KiB without reading the replies. Waits until the
     * daemon has stopped serving them, which is assumed once the read counter of "disk" has stayed
     * unchanged during 20 requests to another device. Returns that counter, which includes the
     * reads of earlier calls.
     */
    const countCompletedReads = async (): Promise<number> => {
      const client = await open();
      client.socket.pause();
      for (let cookie = 1; cookie <= 60; cookie += 1) {
        client.send(encodeRequest({ type: COMMAND.READ, cookie, length: 2 ** 18 }));
      }
      let [done, unchangedRounds] = [-1, 0];
      while (unchangedRounds < 20) {
        await expectIo('other', 'read -P 0 0 512');
        const { devices } = JSON.parse(await ok('stats disk --json')) as StatsReport;
        const now = devices[0]?.io.read.requests ?? 0;
        unchangedRounds = now === done ? unchangedRounds + 1 : 0;
        done = now;
      }
      return done;
    };
    await startWithDisk(memory('1M'));
    await ok('create other --linear other.img --size 1M');
    // The daemon may read 1 MiB, plus what fits into the kernel's socket buffers.
    const bounded = await countCompletedReads();
    expect(bounded).toBeLessThan(16);
    await reload(memory('64M'));
    expect((await countCompletedReads()) - bounded).toBeGreaterThan(24);
  });
});

describe('access', () => {
  it('applies reloaded uid rules to new clients, while connected clients keep their access', async () => {
    await startWithDisk(`socket-mode = "0666"\nallow = ["uid:${uid}"]${DISK}`);
    expect(statSync('nbd.sock').mode & 0o777).toBe(0o666);
    const existingClient = await open();
    await reload(`allow-read = ["uid:${uid}"]${DISK}`);
    const write = 'write -P 1 0 512';
    expect(await runIo('disk', 'read -P 0 0 512', write)).toEqual([`${write}: 1`]);
    await reload(`allow = ["uid:${OTHER_UID}"]${DISK}`);
    const refused = await RawClient.connect({ kind: 'unix', path: path('nbd.sock') });
    clients.push(refused);
    await expect(expectIo('disk', write)).rejects.toThrow();
    expect(log.lines).toMatch(
      new RegExp(`"uid":${uid},.*export .*disk.* is denied for this client`),
    );
    existingClient.send(encodeRequest({ type: COMMAND.WRITE }, new Uint8Array(512)));
    expect((await existingClient.readReply()).error).toBe(0);
    // Access rules in the section of a device replace the server-wide rules.
    await reload(`allow = ["uid:${OTHER_UID}"]${DISK}allow = ["gid:${process.getgid?.() ?? 0}"]\n`);
    await expectIo('disk', write);
  });

  it('refuses a TCP client until the line that it and the log have been given is added', async () => {
    await startWithDisk('');
    const address = await getDaemon().server.listen({ kind: 'tcp', host: '127.0.0.1', port: 0 });
    const uri = formatNbdUri(address, 'disk');
    const read = () => runAsync('.', 'qemu-io', '-f', 'raw', '-c', 'read 0 512', uri);
    const line = `allow = ["uid:${uid}", "address:127.0.0.1"]`;
    expect(await read()).toMatchObject({
      code: 1,
      stderr: expect.stringContaining(line) as string,
    });
    expect(log.lines).toContain(line.replaceAll('"', '\\"'));
    await reload(line);
    expect((await read()).code).toBe(0);
    await expectIo('disk', 'read -P 0 0 512');
  });

  it('applies a section to the device of that name, whenever the device is created', async () => {
    await startWithDisk(`${DISK}allow-read = ["uid:${uid}"]\n`);
    await ok('create other --linear other.img --size 1M');
    const write = 'write -P 1 0 512';
    expect(await runIo('disk', write)).toEqual([`${write}: 1`]);
    await expectIo('other', write);
    await reload(`[device.other]\nallow-read = ["uid:${uid}"]\n`);
    expect(await runIo('other', write)).toEqual([`${write}: 1`]);
    await expectIo('disk', write);
  });

  it('applies new rules immediately, although enabling TLS requires a restart', async () => {
    writeFileSync('psk', `carol:${'ab'.repeat(16)}\n`, { mode: 0o600 });
    const tls = (mode: string): string => `[tls]\nmode = "${mode}"\npsk-file = "psk"\n${DISK}`;
    await startWithDisk(tls('off'));
    await reload(`allow-read = ["uid:${uid}"]\n${tls('required')}`);
    const write = 'write -P 1 0 512';
    expect(await runIo('disk', write)).toEqual([`${write}: 1`]);
    expect(log.lines).toContain(
      'changes to [tls] require a restart, so TLS remains off; the new access rules and limits',
    );
  });
});

it('logs that removing allow-plain-tcp takes effect only after a restart', async () => {
  await startWithDisk('allow-plain-tcp = true');
  await reload('');
  expect(log.lines).toMatch(/changes to .*allow-plain-tcp.* require a restart/);
});
