// Follows docs/moving.md on two hosts with libvirt, its hook, and a guest that verifies its own writes. The guest's
// disk has neither <reconnect> nor an error policy, so every failed request or lost connection reaches the guest.
import { randomBytes } from 'node:crypto';

import { NetworkSwitch, waitUntil } from '../cluster/host.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { findDocumented, findMoveCommand, runMoveCommand } from './documented.ts';
import { LibvirtHost } from './libvirt-host.ts';

const MIGRATIONS = 10;
const DISK = findDocumented(/<disk type=[^]*?<\/disk>/)
  .replace("name='vm1'", "name='data'")
  .replace(/<reconnect .*/, '')
  .replaceAll("policy='stop'", "policy='report'");
let network: NetworkSwitch;
let a: LibvirtHost;
let b: LibvirtHost;

const getMigrateCommand = (to: LibvirtHost): string =>
  findMoveCommand('virsh migrate').replace('ssh://node-b', `tcp://${to.name}`);
const waitForWrites = (host: LibvirtHost): Promise<void> =>
  host.getConsole('vm1').waitForWrites(20);
const countResyncLines = (): number =>
  [a, b].flatMap(
    (host) =>
      host
        .getFile('log/dmiod.log')
        .toString()
        .match(/resync/g) ?? [],
  ).length;

async function migrateAndMove(from: LibvirtHost, to: LibvirtHost): Promise<void> {
  await from.sh(getMigrateCommand(to));
  await waitForWrites(to);
  expect(await runMoveCommand(to, 'dmio move')).toContain(`now served by ${to.name}`);
  await waitForWrites(to);
  expect(await to.status()).toMatchObject({ role: 'serve', state: 'in-sync' });
  expect(await from.status()).toMatchObject({ role: 'forward' });
}

beforeEach(async () => {
  network = await NetworkSwitch.start();
  const dir = createTempDir();
  [a, b] = [new LibvirtHost(dir, 'node-a', network), new LibvirtHost(dir, 'node-b', network)];
  const key = randomBytes(32).toString('hex');
  const allow = findDocumented(/allow = \[.*?\]/, 'moving.md');
  for (const host of [a, b]) {
    host.configurePair(key, (config) => config.replace(/^allow = .*/m, allow));
    await host.boot();
    await host.grantSocket();
  }
  const create = `${findMoveCommand('dmio create data --mirror')} --size 32M --snapshot-space 8M`;
  await a.sh(`bash -c '${create}' && dmio wait data --in-sync`);
  await runMoveCommand(b, 'dmio create data --forward');
  await a.format('data');
  await a.sh('dmio snapshot create data@before');
  await a.define('vm1', DISK);
  await a.sh('virsh start vm1');
  await waitForWrites(a);
});

afterEach(async () => {
  await Promise.all([a.powerOff(), b.powerOff()]);
  network.close();
});

it('ten migrations with moves cause no error and no resync, and keep a snapshot', async () => {
  const resyncLines = countResyncLines();
  for (let round = 0; round < MIGRATIONS / 2; round += 1) {
    await migrateAndMove(a, b);
    await migrateAndMove(b, a);
  }
  expect(countResyncLines()).toBe(resyncLines);
  const snapshot = 'nbd+unix:///data@before?socket=/run/dmiod/nbd.sock';
  expect(await a.sh(`qemu-img compare /srv/fs.img '${snapshot}'`)).toContain('identical');
});

it('a guest keeps running while its former host reboots and resyncs, and can return', async () => {
  await migrateAndMove(a, b);
  await runMoveCommand(b, 'dmio leg fail');
  await a.stopDaemon();
  await a.powerOff();
  await waitForWrites(b);
  await a.boot();
  await a.grantSocket();
  await runMoveCommand(b, 'dmio leg re-add');
  await waitForWrites(b);
  await migrateAndMove(b, a);
  await a.sh('virsh destroy vm1');
  const readData = (host: LibvirtHost): Buffer => host.getFile('disk.img').subarray(0, 2 ** 25);
  expect(readData(a).equals(readData(b))).toBe(true);
});

it('a canceled migration needs no cleanup, and leaves the disk exclusive', async () => {
  const migration = a.run(`${getMigrateCommand(b)} --bandwidth 1`);
  await waitUntil('the migration has sent memory', async () =>
    /Memory processed: +[\d.]+ MiB/.test(await a.sh('virsh domjobinfo vm1')),
  );
  await a.sh('virsh domjobabort vm1');
  expect((await migration).stderr).toContain('canceled');
  await waitForWrites(a);
  expect(await a.status()).toMatchObject({ role: 'serve', state: 'in-sync' });
  await b.define('second', DISK);
  await expect(b.sh('virsh start second')).rejects.toThrow(/read-only|Permission denied/);
  await migrateAndMove(a, b);
});
