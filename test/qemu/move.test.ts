// Follows docs/moving.md on two hosts with libvirt, its hook, and a guest that verifies its own writes. The guest's
// disk has neither <reconnect> nor an error policy, so every failed request or lost connection reaches the guest.
import { randomBytes } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import type { StatusReport } from '../../core/control/status.ts';
import { NetworkSwitch, waitUntil } from '../cluster/host.ts';
import { ROOT } from '../support/root.ts';
import { createTempDir } from '../support/util/temp-dir.ts';
import { findDocumented } from './documented.ts';
import { LibvirtHost } from './libvirt-host.ts';

const MIGRATIONS = 10;
const DISK = findDocumented(/<disk type=[^]*?<\/disk>/)
  .replace("name='vm1'", "name='data'")
  .replace(/<reconnect .*/, '')
  .replaceAll("policy='stop'", "policy='report'");
let network: NetworkSwitch;
let a: LibvirtHost;
let b: LibvirtHost;

/** Returns the first command of the page that starts with `start`. */
const findCommand = (start: string): string =>
  findDocumented(new RegExp(`(?<=\\$  )${start}.*`), 'moving.md');
/** Runs that command in bash, because the page uses brace expansion. */
const runDocumented = (host: LibvirtHost, start: string): Promise<string> =>
  host.sh(`bash -e <<'END'\n${findCommand(start)}\nEND`);
const getMigrateCommand = (to: LibvirtHost): string =>
  findCommand('virsh migrate').replace('ssh://node-b', `tcp://${to.name}`);
const waitForWrites = (host: LibvirtHost): Promise<void> =>
  host.getConsole('vm1').waitForWrites(20);
const getStatus = async (host: LibvirtHost): Promise<unknown> =>
  (JSON.parse(await host.sh('dmio --json status data')) as StatusReport).devices[0];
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
  expect(await runDocumented(to, 'dmio move')).toContain(`now served by ${to.name}`);
  await waitForWrites(to);
  expect(await getStatus(to)).toMatchObject({ role: 'serve', state: 'in-sync' });
  expect(await getStatus(from)).toMatchObject({ role: 'forward' });
}

beforeEach(async () => {
  network = await NetworkSwitch.start();
  const dir = createTempDir();
  [a, b] = [new LibvirtHost(dir, 'node-a', network), new LibvirtHost(dir, 'node-b', network)];
  const key = `pair:${randomBytes(32).toString('hex')}\n`;
  const config = readFileSync(join(ROOT, 'systemd/pair/dmiod.toml'), 'utf8')
    .replace('/dev/disk/by-id/CHANGE-ME', '/run/disk/nbd')
    .replace(/^allow = .*/m, findDocumented(/allow = \[.*?\]/, 'moving.md'));
  for (const host of [a, b]) {
    host.putFile('etc/dmiod/keys', key, 0o600);
    host.putFile('etc/dmiod/dmiod.toml', config);
    await host.boot();
    await host.grantSocket();
  }
  const create = `${findCommand('dmio create data --mirror')} --size 32M --snapshot-space 8M`;
  await a.sh(`bash -c '${create}' && dmio wait data --in-sync`);
  await runDocumented(b, 'dmio create data --forward');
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
  await runDocumented(b, 'dmio leg fail');
  await a.stopDaemon();
  await a.powerOff();
  await waitForWrites(b);
  await a.boot();
  await a.grantSocket();
  await runDocumented(b, 'dmio leg re-add');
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
  expect(await getStatus(a)).toMatchObject({ role: 'serve', state: 'in-sync' });
  await b.define('second', DISK);
  await expect(b.sh('virsh start second')).rejects.toThrow(/read-only|Permission denied/);
  await migrateAndMove(a, b);
});
