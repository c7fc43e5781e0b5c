// Tests forwarding and `dmio move` with real daemons. A `TaggedWriter` cannot reconnect, so it also
// proves that its connection has survived. test/system/move has the long scenarios.
import { mkdirSync, rmdirSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { type MoveHost, SHARED_MIRROR, waitForProgress } from '../support/process/move-hosts.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';
import { pollUntil } from '../support/util/poll.ts';

const MIB = 2 ** 20;
const fixture = new SharedHosts();

/** Expects that a command exits with status 5, and returns its message. */
async function refuse(host: MoveHost, line: string): Promise<string> {
  const { code, stderr } = await host.dmio(line);
  expect({ line, code, stderr }).toMatchObject({ code: 5 });
  return stderr;
}

it('moves a mirror there and back under the writes of both hosts, without a resync', async () => {
  const [a, b] = await fixture.startPair(SHARED_MIRROR);
  const guest = await QemuIo.open(b.socket, 'data');
  expect(await guest.run('write -P 7 0 4k')).toContain('wrote 4096');
  await a.ok('snapshot create data@before');
  await guest.run('write -z 0 4k');
  // As on any shared disk, two hosts must not write to parts of one sector at the same time.
  const oracle = new WriteOracle(MIB, 1536);
  const writers = [await a.startWriter(oracle, 1), await b.startWriter(oracle, 2)];
  for (const [from, to] of [
    [a, b],
    [b, a],
    [a, b],
  ] as const) {
    expect(await to.ok('move data')).toMatch(/^data: now served by .*; I\/O paused for [\d.]+ s; /);
    expect(await to.status()).toMatchObject({ role: 'serve', state: 'in-sync', resync: null });
    expect(await from.status()).toMatchObject({ role: 'forward', forward: { uri: to.uri } });
    for (const writer of writers) await waitForProgress(writer);
    expect((await to.read('data@before'))[0]).toBe(7);
    expect(await guest.run('write -P 9 8M 4k')).toContain('wrote 4096');
  }
  for (const writer of writers) await writer.stop();
  await guest.close();
  expect(oracle.findViolations(await a.read())).toEqual([]);
  expect(await b.ok('events')).not.toContain('resync started');
  expect(await b.ok('scrub data')).toContain('no mismatches');
  expect(await b.ok('move data')).toBe('data: already served by b\n');
});

it('forwards only to a peer that serves a mirror of that name', async () => {
  const [a, b] = await fixture.startPair();
  expect(await b.status()).toMatchObject({
    target: 'forward',
    sizeBytes: 64 * MIB,
    forward: { uri: a.uri },
  });
  const c = await fixture.add('c');
  expect(await refuse(c, 'create data --forward b')).toContain('only forwards');
  await c.ok('remove disk');
  expect(await refuse(c, 'create disk --forward a')).toContain('not a writable mirror');
  for (const args of ['data --forward a --size 1M', 'data --forward x', `other --forward ${a.uri}`])
    expect((await c.dmio(`create ${args}`)).code).toBe(2);
  expect(await b.ok('remove data')).toContain('dmio create data --forward a');
});

it('refuses a move that cannot succeed, and the source keeps serving', async () => {
  const [a, b] = await fixture.startPair();
  const writer = await b.startLightWriter();
  await a.ok('set data --on-peer-loss continue');
  expect(await refuse(b, 'move data')).toContain('--on-peer-loss wait-for-fence');
  await a.ok('set data --on-peer-loss wait-for-fence');
  // A directory in place of the temporary file keeps the source from recording its grant.
  const blocker = join(a.dir, 'state/devices/data.json.tmp');
  mkdirSync(blocker);
  expect((await b.dmio('move data')).code).toBe(1);
  rmdirSync(blocker);
  await a.ok('snapshot create data@x');
  const reader = await QemuIo.open(a.socket, 'data@x', '-r');
  expect(await refuse(b, 'move data')).toContain('reading its snapshots');
  await reader.close();
  await a.ok(`leg add data ${a.dir}/local.img --create`);
  expect(await refuse(b, 'move data')).toContain('is not on a peer');
  expect((await a.status()).role).toBe('serve');
  await waitForProgress(writer);
  await writer.stop();
});

it('counts the clients of a forwarder, also for an exclusive device and its live migration', async () => {
  const [a, b] = await fixture.startPair('--size 64M --snapshot-space 8M --exclusive');
  await a.ok('snapshot create data@x');
  await a.ok('snapshot rollback data@x');
  const source = await QemuIo.open(a.socket, 'data');
  await expect(QemuIo.open(b.socket, 'data')).rejects.toThrow('Permission denied');
  await b.ok('clients data --admit-one');
  const destination = await QemuIo.open(b.socket, 'data');
  await b.ok('move data');
  expect(await source.run('write -P 1 0 4k')).toContain('wrote 4096');
  await destination.close();
  expect(await b.ok('clients data')).toContain('the clients of host a');
  await expect(QemuIo.open(b.socket, 'data')).rejects.toThrow('Permission denied');
  await refuse(b, 'snapshot rollback data@x');
  await a.kill();
  expect(await b.ok('clients data')).toContain('expected');
  await source.kill();
  await a.start();
  const list = () => call(b.control, 'clients', { name: 'data', action: 'list' });
  await pollUntil(async () => (await list()).clients.length === 0, { intervalMs: 100 });
  expect(await b.ok('clients data')).toContain('has no clients');
});

it('keeps the clients of a forwarder through a crash of the serving daemon, and through a failover', async () => {
  const [a, b] = await fixture.startPair();
  const oracle = new WriteOracle(MIB);
  const writer = await b.startWriter(oracle);
  await a.kill();
  await b.waitForStatus(({ cause }) => cause?.code === 'no-serving-host');
  await a.start();
  await waitForProgress(writer);
  await a.waitForSync();
  await a.kill();
  expect((await b.dmio('move data')).stderr).toContain('dmio failover a');
  await b.ok('failover a');
  await waitForProgress(writer);
  await a.start();
  await a.waitForStatus(({ role }) => role === 'forward');
  await b.waitForSync();
  await waitForProgress(writer);
  await writer.stop();
  expect(oracle.findViolations(await b.read())).toEqual([]);
});

it('says why it cannot fail over to a leg that was out of service', async () => {
  const [a, b] = await fixture.startPair();
  await a.ok('leg fail data 1');
  await a.kill();
  const { code, stderr } = await b.dmio(`assemble ${a.leg} ${b.leg}`);
  expect(code).not.toBe(0);
  expect(stderr).toContain(`${a.leg} cannot be used`);
  expect(stderr).toContain(`may be missing writes that are on ${a.leg}`);
  expect((await b.status()).role).toBe('forward');
});

it('moves a degraded mirror to a third host, which the other forwarder then finds', async () => {
  const [a, b] = await fixture.startPair();
  const c = await fixture.add('c');
  const oracle = new WriteOracle(MIB);
  const writer = await b.startWriter(oracle);
  await c.ok(`create data --forward ${a.uri}`);
  await a.ok(`leg add data ${c.leg}`);
  await a.waitForSync();
  await a.ok('leg fail data 0');
  await c.ok('move data');
  await waitForProgress(writer);
  expect((await b.status()).forward?.uri).toBe(c.uri);
  await c.ok('leg remove data 0');
  await a.kill();
  await b.ok('move data');
  await waitForProgress(writer);
  await writer.stop();
  expect(oracle.findViolations(await c.read())).toEqual([]);
});
