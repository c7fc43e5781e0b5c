// Tests `dmio failover` and the right to write (core/handover/rights.ts), with real daemons.
import assert from 'node:assert/strict';

import { call } from '../../cli/client/connection.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { type MoveHost, waitForProgress, waitForServer } from '../support/process/move-hosts.ts';
import { getPeerAddress } from '../support/process/peers.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { runOrThrow } from '../support/process/run.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { pauseProcess } from '../support/process/test-process.ts';
import { pollUntil } from '../support/util/poll.ts';

const EXCLUSIVE = '--size 16M --exclusive';
const fixture = new SharedHosts();
const guests: QemuIo[] = [];
afterEach(() => Promise.all(guests.splice(0).map((guest) => guest.kill())));

/** Starts a QEMU that fills the first block with `byte`. */
async function startGuest({ socket }: MoveHost, byte: number, name = 'data'): Promise<QemuIo> {
  const guest = await QemuIo.open(socket, name);
  guests.push(guest);
  expect(await guest.run(`write -P ${byte} 0 4k`)).toContain('wrote');
  return guest;
}

async function addThirdHost(): Promise<MoveHost> {
  const c = await fixture.add('c');
  await c.forward();
  return c;
}

/** Returns the length of the receive queue for each connection that the host has accepted from a peer. */
async function listUnreadBytes({ name }: MoveHost): Promise<number[]> {
  const filter = ['state', 'established', 'src', getPeerAddress(name)];
  const lines = await runOrThrow('ss', ['--no-header', '--tcp', '--numeric', ...filter]);
  return lines.split('\n').map((line) => parseInt(line, 10));
}

/** Tolerates errors, because the status can fail while a forwarder replaces the mirror. */
function waitUntilForwarding(host: MoveHost): Promise<void> {
  const getRole = async () => (await host.status().catch(() => null))?.role;
  return pollUntil(async () => (await getRole()) === 'forward', { intervalMs: 100 });
}

it('continues volumes of both roles without a host that hangs', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  await b.createVolume('other', 16);
  await b.waitForSync('other');
  const oracle = new WriteOracle(2 ** 20);
  const writer = await b.startWriter(oracle);
  const staleGuest = await startGuest(a, 1, 'other');
  a.daemon?.signal('SIGSTOP');
  // The move waits for the host, and holds the lock of the device meanwhile.
  const move = b.dmio('move data');
  const expected = 'data: continues on b without a\nother: continues on b without a\n';
  expect(await b.ok('failover a')).toContain(expected);
  expect((await move).code).toBe(1);
  await waitForProgress(writer);
  await (await startGuest(b, 2, 'other')).close();

  // No other writer is left, and the list of writers must survive a crash.
  await writer.stop();
  await b.kill();
  await b.start();
  a.daemon?.signal('SIGCONT');
  expect(await staleGuest.run('write -P 3 0 4k')).not.toContain('wrote');
  expect((await b.read('other'))[0]).toBe(2);
  await waitUntilForwarding(a);
  await waitForServer([a, b]);
  expect(oracle.findViolations(await a.read())).toEqual([]);
});

it('never lets the clients of a lost host write again, and admits new ones once they have left', async () => {
  const [a, b] = await fixture.startPair('--size 16M --no-exclusive');
  const staleGuest = await startGuest(b, 1);
  await b.kill();
  const report = await a.ok('failover b');
  expect(await a.ok('failover b')).toBe(report);
  await (await startGuest(a, 2)).close();
  await b.start();
  await waitForServer([a, b]);
  await b.waitForStatus(({ conditions }) =>
    conditions.some(({ code }) => code === 'writers-revoked'),
  );
  expect((await b.dmio('move data')).stderr).toContain('before it was declared lost');
  await expect(QemuIo.open(b.socket, 'data')).rejects.toThrow('Permission denied');

  // The host must remember the revocation without the serving host.
  await Promise.all([a.kill(), b.kill()]);
  await b.start();
  const refused = await b.dmio('failover a');
  expect(refused).toMatchObject({
    code: 5,
    stdout: expect.stringContaining('before it was declared lost') as string,
  });
  await staleGuest.kill();
  await b.ok('failover a');
  expect((await b.read())[0]).toBe(2);
  await startGuest(b, 3);
});

it('changes nothing while the named host answers, and assemble takes nothing from that host', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  const writer = await b.startLightWriter();
  const before = await a.status();
  for (const [host, line, code] of [
    [b, 'failover a', 5],
    [a, 'failover b', 5],
    [a, 'failover a', 5],
    [a, 'failover unknown', 2],
    [b, `assemble ${a.leg} ${b.leg} --force`, 5],
  ] as const)
    expect({ line, code: (await host.dmio(line)).code }).toEqual({ line, code });
  await waitForProgress(writer);
  await writer.stop();
  expect(await a.status()).toMatchObject({ state: 'in-sync', epoch: before.epoch });
});

it('refuses a volume whose remaining leg is outdated, and continues the others', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  for (const name of ['good', 'stale']) {
    await b.createVolume(name, 16);
    await b.waitForSync(name);
  }
  await a.ok(`leg fail data ${b.leg}`);
  await b.ok('leg fail stale peer://b/stale.leg');
  await a.kill();
  const { volumes } = await call(b.control, 'failover', { host: 'a' });
  expect(volumes.map(({ name, outcome }) => `${name} ${outcome}`)).toEqual([
    'data refused',
    'good continued',
    'stale refused',
  ]);
  expect(volumes.at(-1)?.message).toContain('only a has a leg that is in sync');
  await startGuest(b, 1, 'good');
  expect((await b.status()).role).toBe('forward');
});

it.each(['serving', 'forwarding'])(
  'refuses a second failover to the former %s host, which has missed writes without knowing that',
  async (role) => {
    const pair = await fixture.startPair(EXCLUSIVE);
    const [stale, fresh] = role === 'serving' ? pair : [pair[1], pair[0]];
    await (await startGuest(stale, 1)).close();
    await stale.kill();
    await fresh.ok(`failover ${stale.name}`);
    await (await startGuest(fresh, 2)).close();
    await fresh.kill();
    await stale.boot();

    const remedy = `failover ${fresh.name} data --accept-data-loss`;
    const refusal = await stale.dmio(`failover ${fresh.name}`);
    expect(refusal.stdout).toContain(remedy);
    expect(refusal.code).toBe(5);
    const { conditions } = await stale.status();
    expect(conditions.flatMap(({ command }) => command ?? [])).toEqual([`dmio ${remedy}`]);
    await stale.ok(remedy);
    expect((await stale.read())[0]).toBe(1);
    await stale.ok(`failover ${fresh.name}`);
  },
);

it.each(['serving', 'forwarding'])(
  'accepts a failover on a %s host that has met the lost one since its boot, also after a restart of its daemon',
  async (role) => {
    const pair = await fixture.startPair(EXCLUSIVE);
    const [survivor, lost] = role === 'serving' ? pair : [pair[1], pair[0]];
    await survivor.kill();
    await survivor.boot();
    await (await startGuest(survivor, 1)).close();
    // An idle mirror may not have noticed the boot, so only the write makes its status meaningful.
    await (await waitForServer(pair)).waitForSync();
    await Promise.all([lost.kill(), survivor.kill()]);
    await survivor.start();
    expect((await survivor.dmio(`failover ${lost.name}`)).stdout).toContain('data: continues');
    expect((await survivor.read())[0]).toBe(1);
  },
);

it('reports a volume of which only a leg remains, with the command that starts it', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  await a.createVolume('other', 16);
  await a.waitForSync('other');
  await b.ok('remove other');
  await a.kill();
  const { code, stdout } = await b.dmio('failover a');
  expect(code).toBe(5);
  await b.ok(/dmio (assemble .*)/.exec(stdout)?.[1] ?? stdout);
  await b.ok('failover a');
  await startGuest(b, 1, 'other');
});

it('keeps the writer of a third host through a move and a failover', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  const c = await addThirdHost();
  const oracle = new WriteOracle(2 ** 20);
  const writer = await c.startWriter(oracle);
  await b.ok('move data');
  await waitForProgress(writer);
  await b.waitForSync();
  await b.kill();
  expect(await c.ok('failover b')).toContain('continues on a');
  await expect(QemuIo.open(a.socket, 'data')).rejects.toThrow('Permission denied');
  await waitForProgress(writer);
  await writer.stop();
  expect(oracle.findViolations(await a.read())).toEqual([]);
});

it('resends a request to the new server if the lost host returns and cannot execute it', async () => {
  const [a, b] = await fixture.startPair('--size 16M --no-exclusive');
  const c = await addThirdHost();
  const guest = await startGuest(c, 1);
  // With this contact, b learns that c has the right to write, and will keep it although c is silent.
  expect((await b.read())[0]).toBe(1);
  pauseProcess(a.daemon?.pid ?? assert.fail());
  const write = guest.run('write -P 2 0 4k');
  await pollUntil(async () => (await listUnreadBytes(a)).some((bytes) => bytes > 4096), {
    intervalMs: 50,
  });
  // Host c must still use its connection to a when that host returns and answers the write.
  pauseProcess(c.daemon?.pid ?? assert.fail());
  await b.ok('failover a');
  a.daemon?.signal('SIGCONT');
  await waitUntilForwarding(a);
  c.daemon?.signal('SIGCONT');
  expect(await write).toContain('wrote');
  expect((await b.read())[0]).toBe(2);
});

it('lets a host that was down during a failover find the new server', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  const c = await addThirdHost();
  await Promise.all([a.kill(), c.kill()]);
  expect(await b.ok('failover a')).toContain('c does not answer either');
  await c.start();
  await startGuest(c, 4);
  expect((await b.read())[0]).toBe(4);
});

it('forgets a forwarder only if its host does not answer', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  await startGuest(b, 1);
  const forget = async () =>
    (await call(a.control, 'clients', { name: 'data', action: 'forget' })).forgotten;
  expect(await forget()).toEqual([]);
  b.daemon?.signal('SIGSTOP');
  expect(await forget()).toMatchObject([{ description: 'the clients of host b' }]);
  // The list has the connection until the I/O thread has closed it.
  const list = () => call(a.control, 'clients', { name: 'data', action: 'list' });
  await pollUntil(async () => (await list()).clients.length === 0);
});

it('admits one further writer in total, on whichever host it comes', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  await startGuest(b, 1);
  for (const [first, second] of [
    [b, a],
    [a, b],
  ] as const) {
    await b.ok('clients data --admit-one');
    const admitted = await startGuest(first, 2);
    await expect(QemuIo.open(second.socket, 'data')).rejects.toThrow('Permission denied');
    await admitted.close();
  }
  // The forwarder's copy of a used admission must not count once that host serves.
  await b.ok('clients data --admit-one');
  await (await startGuest(a, 3)).close();
  await b.ok('move data');
  await b.waitForStatus(({ expectedClients }) => expectedClients === undefined);
  await expect(QemuIo.open(b.socket, 'data')).rejects.toThrow('Permission denied');
});

it('does not pass the right of a migrated guest on to the next client of its former host', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  const open = () => RawClient.open({ kind: 'unix', path: b.socket }, 'data');
  const source = await startGuest(b, 1);
  // The reader keeps the forwarder connected.
  const reader = await open();
  await a.ok('clients data --admit-one');
  await startGuest(a, 2);
  await source.close();
  const next = await open();
  expect(next.isReadOnly).toBe(true);
  for (const { socket } of [reader, next]) socket.destroy();
});

it('gives no write access to clients that keep trying while the mirror moves', async () => {
  const [a, b] = await fixture.startPair(EXCLUSIVE);
  const c = await addThirdHost();
  const writer = await c.startLightWriter();
  const moving = new AbortController();
  const countWritable = async ({ socket }: MoveHost): Promise<number> => {
    let writable = 0;
    while (!moving.signal.aborted) {
      const client = await RawClient.open({ kind: 'unix', path: socket }, 'data');
      client.send(encodeRequest({ type: COMMAND.WRITE_ZEROES, offset: 2 ** 21, length: 4096 }));
      writable += Number((await client.readReply()).error === 0);
      client.socket.destroy();
    }
    return writable;
  };
  const rivals = Promise.all([a, b].map(countWritable));
  for (const { control } of [b, a, c, b, a]) await call(control, 'move', { name: 'data' });
  moving.abort();
  expect(await rivals).toEqual([0, 0]);
  await waitForProgress(writer);
  await writer.stop();
});
