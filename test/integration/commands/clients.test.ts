// Tests what protects a virtual machine: restarts without I/O errors, expected clients, exclusive devices and `resize
// --reconnect`. The clients are qemu-io processes. test/system/qemu has the scenarios that need a booted guest.
import { spawnSync } from 'node:child_process';
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import type { ClientsReport } from '../../../core/control/clients.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import {
  create,
  createSparseFile,
  expectRefused,
  getDaemon,
  kill,
  log,
  MIB,
  ok,
  path,
  reload,
  restart,
  start,
  startMirror,
  status,
  stop,
  waitUntil,
  createLinear,
} from '../../support/daemon/in-process.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { ConnectionClosedError, RawClient } from '../../support/nbd/raw-client.ts';
import { describeOnEachEngine } from '../../support/process/programs.ts';
import { QemuIo } from '../../support/process/qemu-io.ts';
import { runAsync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const BUSY = 5;
const READ_ONLY = /read-only|Permission denied/;
const guests: QemuIo[] = [];

afterEach(async () => {
  for (const guest of guests.splice(0)) await guest.kill();
});

async function startGuest(socket: string | number = path('nbd.sock')): Promise<QemuIo> {
  const guest = await QemuIo.open(socket, 'data');
  guests.push(guest);
  return guest;
}

const getUri = (name = 'data'): string => `nbd+unix:///${name}?socket=${path('nbd.sock')}`;
const openRaw = (name = 'data'): Promise<RawClient> =>
  RawClient.open({ kind: 'unix', path: path('nbd.sock') }, name);
const getReport = async (): Promise<ClientsReport> =>
  JSON.parse(await ok('--json clients data')) as ClientsReport;
const waitForClients = (count: number): Promise<void> =>
  waitUntil(async () => (await getReport()).clients.length === count);

describeOnEachEngine((engine) => {
  beforeEach(async () => {
    await start(`engine = "${engine}"\n`);
    await create();
  });

  it('fails no request of a busy client when the daemon stops', async () => {
    const client = await openRaw();
    const sendWrite = (): void =>
      client.send(encodeRequest({ type: COMMAND.WRITE }, new Uint8Array(4096)));
    for (let i = 0; i < 16; i += 1) sendWrite();
    const errors = new Set<number>();
    const keepBusy = async (): Promise<never> => {
      for (;;) {
        errors.add((await client.readReply()).error);
        sendWrite();
      }
    };
    await Promise.all([expect(keepBusy()).rejects.toThrow(ConnectionClosedError), stop()]);
    expect([...errors]).toEqual([0]);
  });

  it('refuses a rollback until a guest that was idle during a restart has left', async () => {
    await ok('snapshot create data@old');
    const guest = await startGuest();
    await guest.run('write -f -P 2 0 4k');
    await restart();
    expect((await getReport()).clients).toMatchObject([
      { pid: guest.pid, state: 'expected', connections: 0 },
    ]);
    await expectRefused(BUSY, `qemu-io (PID ${guest.pid}, UID`, 'snapshot rollback data@old');
    expect(await guest.run('read -P 2 0 4k')).toMatch(/^read 4096/);
    expect((await getReport()).clients).toMatchObject([{ state: 'connected', connections: 1 }]);
    await guest.close();
    await waitForClients(0);
    await ok('snapshot rollback data@old');
  });

  it('keeps a second guest out of an exclusive device until the first has been killed', async () => {
    const first = await startGuest();
    await expect(startGuest()).rejects.toThrow(READ_ONLY);
    await log.waitFor(`qemu-io (PID ${first.pid}`);
    await restart();
    await expect(startGuest()).rejects.toThrow(READ_ONLY);
    expect((await runAsync('.', 'qemu-img', 'info', getUri())).stdout).toContain('16 MiB');
    expect(await first.run('write 0 4k')).toMatch(/^wrote 4096/);
    await first.kill();
    expect(await (await startGuest()).run('write 0 4k')).toMatch(/^wrote 4096/);
  });

  it('lets a guest adopt the new size after resize --reconnect', async () => {
    const guest = await startGuest();
    for (const leg of ['a.img', 'b.img']) createSparseFile(leg, 40 * MIB);
    await ok('resize data 24M');
    expect(await guest.run('truncate 24M')).toContain('Cannot grow');
    expect(await ok('resize data 32M --reconnect')).toContain(
      `virsh blockresize GUEST DISK ${32 * MIB}B`,
    );
    expect(await status()).toMatchObject({ connections: 0, expectedClients: 1 });
    await guest.run('read 0 4k');
    expect(await guest.run('truncate 32M')).toBe('');
    expect(await guest.run('write 31M 4k')).toMatch(/^wrote 4096/);
  });
});

describe('an expected client', () => {
  it('counts as a user of the device after a crash, until its process has exited', async () => {
    await startMirror();
    const guest = await startGuest();
    await kill();
    await start();
    expect(await ok('status data')).toContain('1 client expected to reconnect');
    await expectRefused(BUSY, 'expected to reconnect', 'remove data');
    await guest.kill();
    await ok('remove data');
  });

  it('is named and forgotten by a forced removal', async () => {
    await start();
    await createLinear('data');
    const guest = await startGuest();
    await restart();
    expect(await ok('remove data --force')).toMatch(
      new RegExp(`PID ${guest.pid},.* may reconnect and write to the next device`),
    );
    await createLinear('data');
    expect((await getReport()).clients).toEqual([]);
  });

  it('is not confused with a later process that has the same PID', async () => {
    await startMirror();
    await startGuest();
    await stop();
    const stored = readFileSync('state/clients.json', 'utf8');
    writeFileSync('state/clients.json', stored.replace(/ \d+"/, ' 1"'));
    await start();
    expect((await getReport()).clients).toEqual([]);
  });

  it('on TCP stays listed until it is forgotten', async () => {
    await startMirror();
    await reload('allow = ["anyone"]');
    const address = await getDaemon().server.listen({ kind: 'tcp', host: '127.0.0.1', port: 0 });
    const guest = await startGuest(address.kind === 'tcp' ? address.port : 0);
    await restart();
    await guest.kill();
    expect(await ok('clients data')).toMatch(/127\.0\.0\.1 +data +read-write +expected +0/);
    expect(await ok('clients data --forget')).toBe(
      'Forgot 127.0.0.1.\ndata has no clients.\ndata is exclusive.\n',
    );
    await restart();
    await ok('remove data');
  });
});

describe('the list of clients', () => {
  it('has one entry for all connections of a client, and includes the readers of snapshots', async () => {
    await startMirror();
    await ok('snapshot create data@mon');
    for (const name of ['data', 'data', 'data@mon']) await openRaw(name);
    expect((await getReport()).clients).toMatchObject([
      { export: 'data', pid: process.pid, readOnly: false, connections: 2 },
      { export: 'data@mon', readOnly: true, connections: 1 },
    ]);
    await expectRefused(4, 'does not exist', 'clients other');
  });

  it('does not keep clients out if it cannot be stored', async () => {
    await startMirror();
    mkdirSync('state/clients.json.new');
    expect(await (await startGuest()).run('write 0 4k')).toMatch(/^wrote 4096/);
    await log.waitFor('cannot write a file in the state directory');
  });

  it('may be empty after a power cut, but not invalid', async () => {
    await startMirror();
    await stop();
    writeFileSync('state/clients.json', '{');
    await expect(start()).rejects.toThrow('cannot read list of clients');
    writeFileSync('state/clients.json', '');
    await start();
  });
});

describe('a new device', () => {
  const kinds = ['--mirror a.img b.img', '--linear a.img'];

  it.each(kinds)('with %s serves a reader beside its only writer', async (legs) => {
    await start();
    await ok(`create data --size 4M ${legs}`);
    await restart();
    await (await startGuest()).run('write -P 1 0 4k');
    await expect(startGuest()).rejects.toThrow(READ_ONLY);
    expect(await runAsync('.', 'nbdcopy', getUri(), 'copy.img')).toMatchObject({ code: 0 });
    expect(readFileSync('copy.img')[0]).toBe(1);
  });

  it.each(kinds)(
    'with %s --no-exclusive admits every writer, also when started again',
    async (legs) => {
      await start();
      await ok(`create data --size 4M ${legs} --no-exclusive`);
      const [, command = ''] = /dmio ((?:create|assemble) .*)/.exec(await ok('remove data')) ?? [];
      await ok(command);
      for (const guest of [await startGuest(), await startGuest()])
        expect(await guest.run('write 0 4k')).toMatch(/^wrote 4096/);
    },
  );

  it('can become a leg while a stray client has it open, if it is linear', async () => {
    await start();
    await createLinear('data', 8 * MIB);
    await startGuest();
    await ok('create upper --size 4M --mirror c.img', getUri());
    expect((await status('upper')).legs).toHaveLength(2);
  });
});

describe('an exclusive device', () => {
  it('admits exactly one further writer, and is exclusive again when the first has left', async () => {
    await startMirror();
    const source = await startGuest();
    expect(await ok('clients data --admit-one')).toContain('admits one further writer');
    const destination = await startGuest();
    await expect(startGuest()).rejects.toThrow(READ_ONLY);
    await expectRefused(BUSY, 'cannot admit another writer', 'clients data --admit-one');
    expect(await ok('set data --exclusive')).toContain('can all write to data');
    await source.close();
    await expect(startGuest()).rejects.toThrow(READ_ONLY);
    expect(await destination.run('write 0 4k')).toMatch(/^wrote 4096/);
  });

  it('is exclusive again when the destination of a canceled migration has left', async () => {
    await startMirror();
    await startGuest();
    await ok('clients data --admit-one');
    await (await startGuest()).close();
    await waitForClients(1);
    await expect(startGuest()).rejects.toThrow(READ_ONLY);
  });

  it('still admits the further writer after a probe', async () => {
    await startMirror();
    await startGuest();
    await ok('clients data --admit-one');
    expect(await runAsync('.', 'qemu-img', 'info', getUri())).toMatchObject({ code: 0 });
    await waitForClients(1);
    expect(await (await startGuest()).run('write 0 4k')).toMatch(/^wrote 4096/);
  });

  it('admits only one writer if --admit-one found none', async () => {
    await startMirror();
    await ok('clients data --admit-one');
    await startGuest();
    await expect(startGuest()).rejects.toThrow(READ_ONLY);
  });

  it('can be neither attached nor claimed as a leg while a guest has it open', async () => {
    await startMirror();
    const guest = await startGuest();
    await expectRefused(BUSY, `is in use by qemu-io (PID ${guest.pid}`, 'attach data');
    await expectRefused(
      1,
      'the export is exclusive',
      'create upper --size 4M --force --mirror c.img',
      getUri(),
    );
    expect(await guest.run('write 0 4k')).toMatch(/^wrote 4096/);
  });
});

it('the libvirt hook admits a writer to the local devices of a migrating guest', () => {
  const disk = (name: string, socket: string): string =>
    `<source protocol='nbd' name='${name}' index='1'>\n<host transport='unix' socket='${socket}'/>\n</source>\n`;
  const socket = '/run/dmiod/nbd.sock';
  const input =
    disk('vm1', socket) +
    disk('base@1f', socket) +
    disk('other', '/run/other') +
    disk('vm1-data', socket);
  const script = readFileSync(join(ROOT, 'systemd/libvirt-hook'), 'utf8').replace(
    '/usr/bin/dmio',
    'log',
  );
  const runHook = (phase: string): object =>
    spawnSync('sh', ['-c', `log() { echo "$@" >&2; }\n${script}`, 'hook', 'vm1', phase], {
      input,
      encoding: 'utf8',
    });
  const stderr = 'clients vm1 --admit-one\nclients vm1-data --admit-one\n';
  expect(runHook('migrate')).toMatchObject({ status: 0, stdout: '', stderr });
  expect(runHook('start')).toMatchObject({ status: 0, stdout: '', stderr: '' });
});
