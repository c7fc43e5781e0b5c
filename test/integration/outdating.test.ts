// Tests that only a silent peer suspends the I/O of a volume, with real daemons.
import { readdirSync, renameSync, rmSync } from 'node:fs';
import { once } from 'node:events';
import { connect, createServer, type Socket } from 'node:net';
import { join } from 'node:path';

import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import { MoveHost, waitForProgress, waitForServer } from '../support/process/move-hosts.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';

const ASSEMBLE = 'assemble peer://a/data.leg peer://b/data.leg';
/** Only the return of a peer causes a re-add, because the usual delay is an hour. */
const fixture = new SharedHosts(HOST_OPTIONS, (text) => text.replace('delay = 1', 'delay = 3600'));

async function createVolume(): Promise<[MoveHost, MoveHost]> {
  const hosts = await fixture.start();
  await hosts[0].createVolume();
  return hosts;
}

const getFile = ({ dir }: MoveHost): string => join(dir, 'legs/data.img');
const waitUntilDegraded = (host: MoveHost) =>
  host.waitForStatus(({ state }) => state === 'degraded');

it('keeps writing through a disk failure on each host and a restart of the idle host', async () => {
  const [a, b] = await createVolume();
  const oracle = new WriteOracle(2 ** 20);
  const writer = await a.startWriter(oracle);
  for (const host of [a, b]) {
    rmSync(getFile(host));
    await waitUntilDegraded(a);
    await waitForProgress(writer);
    await a.ok(`leg replace data peer://${host.name}/data.leg peer://${host.name}/data.leg`);
    await waitForServer([a]);
  }
  await b.kill('SIGTERM');
  await waitForProgress(writer);
  await b.start();
  await waitForServer([a]);
  await writer.stop();
  await a.kill();
  await b.ok(ASSEMBLE);
  await b.ok('confirm-fenced data');
  expect(oracle.findViolations(await b.read())).toEqual([]);
});

it('refuses a takeover from a leg whose export did not start, until an operator overrides it', async () => {
  const [a, b] = await createVolume();
  await Promise.all([a.kill(), b.kill()]);
  renameSync(getFile(b), `${getFile(b)}.away`);
  await Promise.all([a.start(), b.start()]);
  await (await a.startWriter(new WriteOracle(2 ** 20))).stop();
  await Promise.all([a.kill(), b.kill()]);
  renameSync(`${getFile(b)}.away`, getFile(b));
  await b.start();
  await b.ok('remove data.leg');
  await b.ok(`create data.leg --linear ${getFile(b)}`);
  await b.ok('owner data.leg --clear --force');
  const { code, stderr } = await b.dmio(`${ASSEMBLE} --force`);
  expect(code).toBe(5);
  await b.ok(stderr.trim().split('run on b:\n    dmio ')[1] ?? stderr);
  await b.ok(ASSEMBLE);
});

it('starts without a command after both hosts have shut down, in any order', async () => {
  const [a, b] = await createVolume();
  for (const groups of [[[a], [b]], [[b], [a]], [[a, b]]]) {
    for (const group of groups) await Promise.all(group.map((host) => host.kill('SIGTERM')));
    for (const group of groups) await Promise.all(group.map((host) => host.start()));
    expect(await waitForServer([a, b])).toBe(a);
  }
});

it('hides a clean restart of the host with the last leg', async () => {
  const [a, b] = await createVolume();
  await a.ok('leg fail data 0');
  for (let round = 0; round < 2; round += 1) {
    const client = await QemuIo.open(a.socket, 'data', '-t', 'writeback');
    expect(await client.run('write 0 4k')).toMatch(/^wrote/);
    await b.kill('SIGTERM');
    await b.start();
    expect(await client.run('write -f 4k 4k')).toMatch(/^wrote/);
    // A crash from now on must change the verifier.
    expect(readdirSync(join(b.dir, 'state'))).not.toContain('verifiers.json');
    await client.close();
  }
});

it('has the server close silent connections, of a redundant leg and of the last one', async () => {
  await fixture.discard();
  const a = await new MoveHost(join(fixture.dir, 'a'), HOST_OPTIONS).start();
  const sockets: Socket[] = [];
  const proxy = createServer({ allowHalfOpen: true }, (client) => {
    const server = connect({ path: a.socket, allowHalfOpen: true });
    client.pipe(server).pipe(client);
    for (const socket of [client, server])
      sockets.push(socket.on('error', () => undefined).unref());
  });
  await once(proxy.listen(join(a.dir, 'p')).unref(), 'listening');
  const leg = `nbd+unix:///disk?socket=${a.dir}/p&timeout=2`;
  await a.ok(`create data --mirror 0.img ${leg} --size 32M --on-peer-loss wait-for-fence`);
  const oracle = new WriteOracle(2 ** 20);
  const writer = await a.startWriter(oracle);
  for (const isLast of [false, true]) {
    if (isLast) await a.ok('leg fail data 0');
    for (const socket of sockets) socket.unpipe();
    // The first replies can predate the silence.
    await waitForProgress(writer);
    await waitForProgress(writer);
    if (!isLast) await waitForServer([a]);
  }
  await writer.stop();
  expect(oracle.findViolations(await a.read())).toEqual([]);
  proxy.close();
});
