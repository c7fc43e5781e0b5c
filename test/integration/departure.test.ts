// Tests that planned work on one host does not stop the I/O of another, with real daemons.
import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import type { DeviceFile } from '../../daemon/state/device-record.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost, waitForProgress, waitForServer } from '../support/process/move-hosts.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { pollUntil } from '../support/util/poll.ts';

const fixture = useMoveFixture();
const start = (name: string): Promise<MoveHost> =>
  new MoveHost(join(fixture.dir, name), HOST_OPTIONS).start();

async function createVolume(): Promise<[MoveHost, MoveHost]> {
  const hosts = await Promise.all([start('a'), start('b')]);
  await hosts[0].createVolume();
  return hosts;
}

/** Performs the steps of the systemd units, and returns the warnings. */
async function shutDown(host: MoveHost): Promise<string> {
  const { code, stderr } = await host.dmio('leave-peers');
  expect(code).toBe(0);
  await host.kill('SIGTERM');
  return stderr;
}

/** Prevents new mirror state files, also for root. */
function breakStateDirectory({ dir }: MoveHost): string {
  const path = join(dir, 'state/sets');
  rmSync(path, { recursive: true, force: true });
  writeFileSync(path, '');
  return path;
}

it('hands a volume over at a shutdown, although a snapshot is being read', async () => {
  const [a, b] = await createVolume();
  const c = await start('c');
  await c.forward();
  await a.ok('snapshot create data@s');
  const reader = await QemuIo.open(a.socket, 'data@s', '-r');
  const oracle = new WriteOracle(2 ** 20);
  const writer = await c.startWriter(oracle);
  await shutDown(a);
  await reader.kill();
  expect(await b.status()).toMatchObject({ role: 'serve', state: 'degraded' });
  await waitForProgress(writer);
  await a.start();
  expect(await waitForServer([a, b, c])).toBe(b);
  expect(b.daemon?.stderr).not.toContain('full resync');
  await writer.stop();
  expect(oracle.findViolations(await a.read())).toEqual([]);
});

it('lets a new writer replace one that was still connected at the shutdown', async () => {
  const [a, b] = await createVolume();
  const staleGuest = await QemuIo.open(a.socket, 'data');
  expect(await shutDown(a)).toBe('');
  await (await QemuIo.open(b.socket, 'data')).close();
  await a.start();
  await a.waitForStatus(({ conditions }) =>
    conditions.some(({ code }) => code === 'writers-revoked'),
  );
  await staleGuest.kill();
});

it('keeps its leg available until the destination of a move has taken the grant', async () => {
  const [a, b] = await createVolume();
  const c = await start('c');
  await c.forward();
  await c.kill();
  // This is what a move leaves if its destination stops right after the grant.
  await a.kill('SIGTERM');
  const read = ({ dir }: MoveHost) =>
    JSON.parse(readFileSync(join(dir, 'state/devices/data.json'), 'utf8')) as DeviceFile;
  const { forward, writer, ...record } = read(c);
  const grant = { ...forward, host: 'c', holderId: writer?.id, epoch: (forward?.epoch ?? 0) + 1 };
  const granted = { ...record, writer: read(a).writer, forward: grant };
  writeFileSync(join(a.dir, 'state/devices/data.json'), JSON.stringify(granted));
  await a.start();
  const leaving = shutDown(a);
  await pollUntil(() => a.daemon?.stderr.includes('waits for a move') === true);
  await c.start();
  expect(await leaving).toBe('');
  await (await b.startWriter(new WriteOracle(2 ** 20))).stop();
});

it('keeps a volume whose only in-sync leg is on the host that shuts down', async () => {
  const [a, b] = await createVolume();
  await a.ok('leg fail data 1');
  const writer = await b.startLightWriter();
  expect(await shutDown(a)).toContain('clients of data on other hosts may wait');
  await a.start();
  await waitForProgress(writer);
  expect((await a.status()).role).toBe('serve');
  await writer.stop();
});

it('gives no volume to a host that is shutting down, and starts again without a command', async () => {
  const [a, b] = await createVolume();
  await Promise.all([shutDown(a), shutDown(b)]);
  await Promise.all([a.start(), b.start()]);
  const server = await waitForServer([a, b]);
  const forwarder = server === a ? b : a;
  await forwarder.ok('leave-peers');
  expect((await forwarder.dmio('move data')).stderr).toContain('this host is shutting down');
});

it.each([
  ['forwarding', 'SIGTERM'],
  ['forwarding', 'SIGKILL'],
  ['serving', 'SIGTERM'],
] as const)('waits for the daemon of a %s host that restarts after %s', async (role, signal) => {
  const [a, b] = await createVolume();
  await waitForServer([a, b]);
  const [leaving, staying] = role === 'serving' ? [b, a] : [a, b];
  await staying.kill(signal);
  const warnings = shutDown(leaving);
  await pollUntil(() => leaving.daemon?.stderr.includes('waits for the daemon of a peer') === true);
  await staying.start();
  expect(await warnings).toBe('');
  expect(await staying.status()).toMatchObject({ role: 'serve', state: 'degraded' });
  await (await staying.startWriter(new WriteOracle(2 ** 20))).stop();
});

it('gives up a silent host once for all volumes', async () => {
  const [a, b] = await createVolume();
  await a.createVolume('other', 8);
  b.daemon?.signal('SIGSTOP');
  // The command continues with the final flushes, which wait for their leg timeouts.
  void call(a.control, 'leave-peers', {}).catch(() => undefined);
  await pollUntil(() => a.daemon?.stderr.match(/cannot hand the volume over/g)?.length === 2);
  expect(a.daemon?.stderr).toContain('cannot reach host b');
});

it('has marked all its legs as outdated when it has left, and is not waited for afterward', async () => {
  const [a, b] = await createVolume();
  for (const name of ['v1', 'v2']) await a.createVolume(name, 8);
  await b.ok('leave-peers');
  await b.kill();
  expect(readdirSync(join(b.dir, 'state/outdated'))).toHaveLength(3);
  const { devices } = await call(a.control, 'status', {});
  expect(devices.filter(({ state }) => state === 'degraded')).toHaveLength(3);
  await shutDown(a);
  expect(a.daemon?.stderr).not.toContain('waits for the daemon of a peer');
});

it('refuses a move before the grant if the destination cannot record the mirror', async () => {
  const [a, b] = await createVolume();
  const writer = await a.startLightWriter();
  const path = breakStateDirectory(b);
  expect((await b.dmio('move data')).stderr).toContain('Repair the state directory');
  expect((await a.status()).role).toBe('serve');
  await waitForProgress(writer);
  rmSync(path);
  await b.ok('move data');
  await writer.stop();
});

it('starts a mirror in place of a forwarder without a new mirror state file', async () => {
  const [a, b] = await createVolume();
  const { mirrorUuid } = JSON.parse(
    readFileSync(join(a.dir, 'state/devices/data.json'), 'utf8'),
  ) as { mirrorUuid: string };
  mkdirSync(join(b.dir, `state/sets/${mirrorUuid}.tmp`), { recursive: true });
  await a.kill();
  await b.ok('assemble peer://a/data.leg peer://b/data.leg');
  expect((await b.status()).role).toBe('serve');
});

it('keeps snapshots while a host is down, and gives the returning leg only what it has missed', async () => {
  const [a, b] = await createVolume();
  const client = await QemuIo.open(b.socket, 'data');
  await client.run('write -P 1 0 32M');
  await shutDown(a);
  await b.ok('snapshot create data@gold');
  await b.ok('snapshot hold data@gold');
  await client.run('write -P 2 0 12M');
  await client.close();
  await a.start();
  await waitForServer([a, b]);
  expect(b.daemon?.stderr).not.toContain('full resync');
  await shutDown(b);
  expect((await a.read('data@gold')).equals(Buffer.alloc(2 ** 20, 1))).toBe(true);
  expect((await a.read()).equals(Buffer.alloc(2 ** 20, 2))).toBe(true);
});
