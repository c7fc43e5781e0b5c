// Follows docs/setup/two-hosts.md on two hosts with libvirt, its hook, and a guest that verifies its own writes.
import { DaemonHost } from '../cluster/daemon-host.ts';
import { NetworkSwitch, waitUntil } from '../cluster/host.ts';
import { IS_LONG_RUN } from '../../support/long-run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import {
  addWitness,
  findDocumented,
  findMoveCommand,
  followSection,
  setUpPeers,
} from './documented.ts';
import { LibvirtHost } from './libvirt-host.ts';

const MIGRATIONS = IS_LONG_RUN ? 10 : 2;
const DISK = findDocumented(/<disk type=[^]*?<\/disk>/, ['setup/two-hosts.md']);
/** With this disk, every failed request or lost connection reaches the guest. */
const STRICT_DISK = DISK.replace(/<reconnect .*/, '').replaceAll(
  "policy='stop'",
  "policy='report'",
);
let network: NetworkSwitch;
let a: LibvirtHost;
let b: LibvirtHost;
let witness: DaemonHost;

const getMigrateCommand = (to: LibvirtHost): string =>
  findMoveCommand('virsh migrate').replace('node-b', to.name);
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
  expect(await to.sh(findMoveCommand('dmio move'))).toContain(`now served by ${to.name}`);
  await waitForWrites(to);
  expect(await to.status()).toMatchObject({ role: 'serve', state: 'in-sync' });
  expect(await from.status()).toMatchObject({ role: 'forward' });
}

async function startStrictGuest(): Promise<void> {
  await a.define('vm1', STRICT_DISK);
  await a.sh('virsh start vm1');
  await waitForWrites(a);
}

beforeEach(async () => {
  network = await NetworkSwitch.start();
  const dir = createTempDir();
  [a, b] = [new LibvirtHost(dir, 'node-a', network), new LibvirtHost(dir, 'node-b', network)];
  witness = new DaemonHost(dir, 'witness', network);
  await setUpPeers([a, b]);
  await followSection([a, b], 'Set up libvirt');
  await followSection([a, b], 'Create a volume');
  await followSection([a, b], 'Give the volume to libvirt');
  await a.installGuest('vm1');
});

afterEach(async () => {
  await Promise.all([a.powerOff(), b.powerOff(), witness.powerOff()]);
  network.close();
});

it('the page leads from two fresh hosts to a migrated guest, restarts, a reboot, growth and deletion', async () => {
  await a.define('vm1', DISK);
  await followSection([a, b], 'Migrate a guest');
  await waitForWrites(b);
  expect(await b.status()).toMatchObject({ role: 'serve', state: 'in-sync' });
  expect(await b.sh('virsh list --persistent --name')).toContain('vm1');

  // An upgrade restarts the daemons, and needs no migration.
  for (const host of [a, b]) {
    await host.sh('systemctl restart dmiod');
    await waitForWrites(b);
    await b.sh('dmio wait vm1 --in-sync');
  }

  await followSection([a, b], 'Replace the key');
  await waitForWrites(b);

  await followSection([a, b], 'Reboot or upgrade a host');
  await waitForWrites(b);
  // The guest can return only if the socket's group and the hook have survived the reboot.
  await b.sh(getMigrateCommand(a));
  await waitForWrites(a);
  await a.sh('virsh suspend vm1 && virsh destroy vm1');
  expect(await a.hashLeg()).toBe(await b.hashLeg());

  await followSection([a, b], 'Grow or delete a volume');
  for (const host of [a, b]) expect(await host.sh('ls /srv/dmiod')).toBe('');
});

it('the page leads from three fresh machines to a guest that survives the loss of the other host', async () => {
  await a.define('vm1', STRICT_DISK);
  await followSection([a, b], 'Migrate a guest');
  await addWitness([a, b], witness);
  await a.sh('dmio move vm1');
  await waitForWrites(b);
  await a.powerOff();
  await waitUntil('node-b serves', async () => (await b.status()).role === 'serve');
  await waitForWrites(b);
  await a.boot();
  await waitUntil('node-a has rejoined', async () => (await b.status()).state === 'in-sync');
  await b.sh('virsh suspend vm1 && virsh destroy vm1');
  expect(await a.hashLeg()).toBe(await b.hashLeg());
});

it('repeated migrations with moves cause no error and no resync, and keep a snapshot', async () => {
  await a.sh('dmio snapshot create vm1@before');
  await startStrictGuest();
  const resyncLines = countResyncLines();
  for (let round = 0; round < MIGRATIONS / 2; round += 1) {
    await migrateAndMove(a, b);
    await migrateAndMove(b, a);
  }
  expect(countResyncLines()).toBe(resyncLines);
  const snapshot = 'nbd+unix:///vm1@before?socket=/run/dmiod/nbd.sock';
  await a.sh(`qemu-img dd -f raw bs=1M count=32 'if=${snapshot}' of=/srv/before.img`);
  expect(await a.sh('qemu-img compare /srv/fs.img /srv/before.img')).toContain('identical');
});

it('a canceled migration needs no cleanup, and leaves the disk exclusive', async () => {
  await startStrictGuest();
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
