// Tests restores and replications whose source or target is a volume on two hosts.
import { readdirSync } from 'node:fs';
import { join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { HOST_OPTIONS } from '../support/process/move-fixture.ts';
import type { MoveHost } from '../support/process/move-hosts.ts';
import { getPeerAddress } from '../support/process/peers.ts';
import { QemuIo } from '../support/process/qemu-io.ts';
import { SharedHosts } from '../support/process/shared-hosts.ts';

const fixture = new SharedHosts({ ...HOST_OPTIONS, clientPort: 10809 });

/** Writes a pattern to the first 64 KiB of an export, and takes a snapshot. */
async function change(host: MoveHost, name: string, pattern: number): Promise<void> {
  const client = await QemuIo.open(host.socket, name);
  expect(await client.run(`write -P ${pattern} 0 64k`)).toMatch(/^wrote/);
  await client.close();
  await call(host.control, 'snapshot-create', { name, snapshot: `s${pattern}` });
}

it('creates a volume from a backup, and one as a replica that continues after a move', async () => {
  const [a, b] = await fixture.start();
  await a.ok('create source --mirror 0.img 1.img --size 16M');
  await change(a, 'source', 1);
  await a.ok('backup source backups');
  const image = readdirSync(join(a.dir, 'backups')).find((file) => file.endsWith('.img'));
  await a.ok(`restore backups/${image} data --on a b`);
  const options = { exclusive: true, onPeerLoss: 'wait-for-fence' };
  expect(await b.status()).toMatchObject({ role: 'forward', conditions: [], options });
  expect((await b.read())[0]).toBe(1);
  expect((await a.dmio(`restore backups/${image} source --on a b`)).code).toBe(5);

  const replicate = `replicate nbd://${getPeerAddress('a')}/source copy --on a b`;
  await a.ok(replicate);
  expect((await b.dmio(replicate)).stderr).toContain('served by host a');
  await b.ok('move copy');
  await change(a, 'source', 2);
  expect(await a.ok(`${replicate} --if-active`)).toContain('nothing was replicated');
  expect(await b.ok(`${replicate} --if-active`)).toContain('copy@s2, incremental');
  expect((await a.read('copy'))[0]).toBe(2);
});

it('follows its source through a failover and a move', async () => {
  const [[a, b], c] = await Promise.all([fixture.start(), fixture.add('c')]);
  await a.createVolume('data', 16);
  await change(a, 'data', 1);
  const replicate = `replicate nbd://${getPeerAddress('a')}/data copy`;
  await c.ok(`${replicate} --mirror 0.img 1.img`);
  await b.ok('move data');
  await change(b, 'data', 2);
  expect(await c.ok(replicate)).toContain('copy@s2, incremental');
  await a.ok('move data');
  await a.kill();
  await b.ok('failover a');
  await change(b, 'data', 3);
  expect(await c.ok(replicate)).toContain('copy@s3, incremental');
  expect((await c.read('copy'))[0]).toBe(3);
});
