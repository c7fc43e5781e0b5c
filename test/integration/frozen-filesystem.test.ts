// Tests legs and a state directory on a filesystem that is frozen with fsfreeze(8), where every write
// blocks in the kernel until the thaw. No other device, timer or command may wait for such a write.
import { mkdirSync, readFileSync } from 'node:fs';

import { call } from '../../cli/client/connection.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { needs } from '../support/capabilities.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { DAEMON_ARGS, startDaemon, startProgram } from '../support/process/programs.ts';
import { runProgram, runSync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { pollUntil } from '../support/util/poll.ts';

const MIB = 2 ** 20;
const SIZE_BYTES = 4 * MIB;
const sandbox = new Sandbox();
const clients: RawClient[] = [];

const control = (): string => sandbox.path('control.sock');
const frozenLeg = (name: string): string => sandbox.path(`mnt/${name}`);
const makeNames = (prefix: string, count: number): readonly string[] =>
  Array.from({ length: count }, (_, i) => `${prefix}${i}`);
const freeze = (): string => runProgram('fsfreeze', '--freeze', sandbox.path('mnt'));
const thaw = (): unknown => runSync(sandbox.dir, 'fsfreeze', '--unfreeze', 'mnt');

/**
 * Creates a mirror of a healthy leg and `secondLeg`, and connects to it. Only the second leg has a
 * timeout, and 0 means none.
 */
async function createMirror(name: string, secondLeg: string, seconds = 0): Promise<RawClient> {
  await call(control(), 'create', {
    name,
    mirror: [sandbox.path(`${name}.a`), secondLeg],
    sizeBytes: SIZE_BYTES,
    options: { legTimeout: ['0', `${secondLeg}=${seconds}`] },
  });
  const client = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, name);
  clients.push(client);
  return client;
}

/** Sends `count` writes that together fill the device, and waits until all have succeeded. */
async function expectWrites(client: RawClient, fill: number, count = 1): Promise<void> {
  const length = SIZE_BYTES / count;
  for (let i = 0; i < count; i += 1) {
    const fields = { type: COMMAND.WRITE, cookie: i, offset: i * length, length };
    client.send(encodeRequest(fields, Buffer.alloc(length, fill)));
  }
  for (let i = 0; i < count; i += 1) expect((await client.readReply()).error).toBe(0);
}

async function expectServed(client: RawClient, fill: number): Promise<void> {
  await expectWrites(client, fill);
  client.send(encodeRequest({ type: COMMAND.FLUSH, cookie: 1 }));
  expect((await client.readReply()).error).toBe(0);
  client.send(encodeRequest({ type: COMMAND.READ, cookie: 2, offset: 0, length: 4096 }));
  expect((await client.readReply()).error).toBe(0);
  expect(await client.read(4096)).toEqual(Buffer.alloc(4096, fill));
}

async function getStatus(name: string): Promise<DeviceStatus | undefined> {
  return (await call(control(), 'status', {})).devices.find((device) => device.name === name);
}

function useFreezableFilesystem(): void {
  needs('mounts', 'loop devices');

  beforeEach(() => {
    mkdirSync(sandbox.path('mnt'));
    runProgram('mkfs.ext4', '-q', sandbox.path('disk'), '256M');
    runProgram('mount', '-o', 'loop', sandbox.path('disk'), sandbox.path('mnt'));
  });

  afterEach(() => {
    for (const client of clients.splice(0)) client.socket.destroy();
    thaw();
    runSync(sandbox.dir, 'umount', '-l', 'mnt');
  });
}

describe('a state directory on a frozen filesystem', () => {
  useFreezableFilesystem();

  it('lets the daemon start, serve a mirror and re-add a leg, and needs attention until the thaw', async () => {
    const start = () => startDaemon(sandbox.dir, '--state-dir', 'mnt/state');
    const first = await start();
    await expectServed(await createMirror('data', sandbox.path('data.b')), 1);
    await first.stop();

    freeze();
    await start();
    const client = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, 'data');
    clients.push(client);
    sandbox.ok('leg', 'fail', 'data', sandbox.path('data.b'));
    await expectServed(client, 2);
    sandbox.reAddLeg('data', sandbox.path('data.b'));
    await pollUntil(async () => (await getStatus('data'))?.state === 'in-sync');
    expect((await getStatus('data'))?.conditions).toMatchObject([{ health: 'ATTENTION' }]);
    thaw();
    await pollUntil(async () => (await getStatus('data'))?.conditions.length === 0);
  });
});

describe('a leg on a frozen filesystem', () => {
  useFreezableFilesystem();

  it('times out and recovers, while 19 other mirrors and the commands keep working', async () => {
    await startDaemon(sandbox.dir);
    const victim = await createMirror('victim', frozenLeg('victim'), 2);
    const healthy: RawClient[] = [];
    for (const name of makeNames('healthy', 19))
      healthy.push(await createMirror(name, sandbox.path(`${name}.b`)));
    // Without limits, the writes of these mirrors would occupy all threads of libuv's pool. They
    // also ask for more payload memory than a thread has, and their inodes collide with those of
    // healthy legs in io_uring's hash table.
    const stuck: RawClient[] = [];
    for (const name of makeNames('stuck', 24))
      stuck.push(await createMirror(name, frozenLeg(name)));
    // Make the regions dirty, so that the next writes do not wait for the write-intent bitmap.
    await Promise.all(stuck.map((client) => expectWrites(client, 1)));

    freeze();
    const stuckWrites = Promise.all(stuck.map((client) => expectWrites(client, 2, 8)));
    await expectServed(victim, 3);
    for (const client of healthy) await expectServed(client, 4);
    await expectServed(await createMirror('new', sandbox.path('new.b')), 5);
    expect(await getStatus('victim')).toMatchObject({
      state: 'degraded',
      legs: [{ state: 'in-sync' }, { state: 'failed' }],
    });

    thaw();
    await stuckWrites;
    sandbox.reAddLeg('victim', frozenLeg('victim'));
    await pollUntil(async () => (await getStatus('victim'))?.state === 'in-sync');
    expect(sandbox.readLegData('mnt/victim', SIZE_BYTES).every((byte) => byte === 3)).toBe(true);
  });

  it('fails a resize after the leg timeout, and can then be replaced', async () => {
    await startDaemon(sandbox.dir);
    const leg = frozenLeg('victim');
    const client = await createMirror('victim', leg);
    await call(control(), 'resize', { name: 'victim', snapshotSpaceBytes: 8 * MIB });
    sandbox.ok('set', 'victim', '--leg-timeout', '0', '--leg-timeout', `${leg}=1`);

    freeze();
    const resize = () => call(control(), 'resize', { name: 'victim', sizeBytes: 2 * SIZE_BYTES });
    await expect(resize()).rejects.toThrow(`leg ${leg} did not respond within 3 s`);
    await expectServed(client, 1);
    sandbox.ok('leg', 'remove', 'victim', leg);
    sandbox.ok('leg', 'add', 'victim', sandbox.path('victim.c'), '--create');
    await pollUntil(async () => (await getStatus('victim'))?.state === 'in-sync');
  });

  it('can be removed, alone or with its mirror, and keeps no other leg locked after a stop', async () => {
    const daemon = await startDaemon(sandbox.dir);
    const names = ['shrunk', 'removed', 'stopped'];
    const victims: RawClient[] = [];
    for (const name of names) victims.push(await createMirror(name, frozenLeg(name), 1));
    await expectServed(await createMirror('healthy', sandbox.path('healthy.b')), 1);

    freeze();
    await Promise.all(victims.map((client) => expectServed(client, 2)));
    for (const client of clients) client.socket.destroy();
    sandbox.ok('leg', 'remove', 'shrunk', frozenLeg('shrunk'));
    await call(control(), 'remove', { name: 'removed', force: true });
    daemon.signal('SIGTERM');
    // The kernel keeps the process until the blocked writes have returned.
    await daemon.waitUntil(() => daemon.stderr.includes('"msg":"stopped"'));
    await startDaemon(sandbox.dir);
    const restarted = await RawClient.open(
      { kind: 'unix', path: sandbox.path('nbd.sock') },
      'stopped',
    );
    clients.push(restarted);
    await expectServed(restarted, 3);
    thaw();
    expect(await daemon.exited).toBe(0);

    expect(await getStatus('healthy')).toMatchObject({ state: 'in-sync' });
    expect(await getStatus('removed')).toBeUndefined();
    expect((await getStatus('shrunk'))?.legs).toMatchObject([{ state: 'in-sync' }]);
    expect((await getStatus('stopped'))?.legs[0]).toMatchObject({ state: 'in-sync' });
  });

  it('is named as the reason why a killed daemon still blocks the start of a new one', async () => {
    const daemon = await startDaemon(sandbox.dir);
    const client = await createMirror('victim', frozenLeg('victim'), 1);
    freeze();
    await expectServed(client, 1);
    daemon.signal('SIGKILL');
    await pollUntil(() => /^State:\s+Z/m.test(readFileSync(`/proc/${daemon.pid}/status`, 'utf8')));

    const refused = startProgram(sandbox.dir, ...DAEMON_ARGS);
    expect(await refused.exited).not.toBe(0);
    expect(refused.stderr).toContain(
      `process ${daemon.pid}, which has exited but is waiting for a hung disk`,
    );
    thaw();
    await daemon.exited;
    await startDaemon(sandbox.dir);
    expect((await getStatus('victim'))?.legs[0]).toMatchObject({ state: 'in-sync' });
  });
});
