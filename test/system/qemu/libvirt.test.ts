// Follows the libvirt recipes of docs/tasks/virtual-machines.md on one host, with a real libvirtd and booted guests.
import { NetworkSwitch } from '../cluster/host.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { findDocumented } from './documented.ts';
import { LibvirtHost } from './libvirt-host.ts';

const DISK = findDocumented(/<disk type=[^]*?<\/disk>/);
const BUSY = 5;
let network: NetworkSwitch;
let host: LibvirtHost;

const createFileDisk = (path: string, format: string): string =>
  `<disk type='file'><driver type='${format}'/><source file='${path}'/><target dev='vda' bus='virtio'/></disk>`;

beforeEach(async () => {
  network = await NetworkSwitch.start();
  host = new LibvirtHost(createTempDir(), 'node-a', network);
  await host.boot();
  await host.sh(findDocumented(/dmio create vm1 .*/));
  await host.installGuest('vm1');
});

afterEach(async () => {
  await host.powerOff();
  network.close();
});

it('an unprivileged guest boots from the documented XML, and survives a restart and growth', async () => {
  await host.define('vm1', DISK);
  await expect(host.sh('virsh start vm1')).rejects.toThrow('Permission denied');
  await host.grantSocket();
  await host.sh('virsh start vm1');
  const guest = host.getConsole('vm1');
  await guest.waitForWrites(20);
  const uid = Number(await host.sh('id -u libvirt-qemu'));
  expect(await host.sh('dmio clients vm1')).toMatch(new RegExp(`UID ${uid}\\) +vm1 +read-write`));

  await host.define('second', DISK);
  await expect(host.sh('virsh start second')).rejects.toThrow(/read-only|Permission denied/);

  await host.stopDaemon();
  await host.startDaemon();
  await guest.waitForWrites(20);

  await host.sh('dmio wait vm1 --in-sync');
  const output = await host.sh(findDocumented(/dmio resize vm1 .*/));
  await guest.waitForWrites(20);
  await host.sh(
    /virsh blockresize .*/.exec(output)?.[0].replace('GUEST DISK', 'vm1 vda') ?? 'false',
  );
  await guest.waitForSize(128 * 2 ** 20);
  await guest.waitForWrites(20);
});

it('access rules restrict a guest that runs as its own user to its disk', async () => {
  const config = findDocumented(/^allow = [^]*?(?=```)/m);
  await host.stopDaemon();
  host.putFile('etc/dmiod/dmiod.toml', config);
  await host.startDaemon();
  await host.grantSocket();
  const runAs = (uid: number): string =>
    findDocumented(/<seclabel .*/).replace('>vm1:', `>+${uid}:`);
  await host.define('other', DISK, runAs(2002));
  await expect(host.sh('virsh start other')).rejects.toThrow(/Denied by server|not available/i);
  await host.define('vm1', DISK, runAs(2001));
  await host.sh('virsh start vm1');
  await host.getConsole('vm1').waitForWrites(20);
});

it('clones of a held snapshot run side by side, and do not change the template', async () => {
  await host.grantSocket();
  const recipe = findDocumented(/^dmio snapshot create vm1@v1[^]*?(?=```)/m);
  await host.sh(`set -e; ${recipe}`);
  await host.sh('cp /srv/clone.qcow2 /srv/twin.qcow2');
  expect(await host.run('dmio snapshot remove vm1@v1 --force')).toMatchObject({ code: BUSY });
  // Destroy the filesystem on the template, which the clones must not notice.
  await host.sh("qemu-io -f raw -c 'write -P 7 0 1M' 'nbd+unix:///vm1?socket=/run/dmiod/nbd.sock'");
  const names = ['clone', 'twin'];
  for (const name of names) {
    await host.define(name, createFileDisk(`/srv/${name}.qcow2`, 'qcow2'));
    await host.sh(`virsh start ${name}`);
  }
  for (const name of names) await host.getConsole(name).waitForWrites(20);
  const snapshot = 'nbd+unix:///vm1@v1?socket=/run/dmiod/nbd.sock';
  expect(await host.sh(`qemu-img compare /srv/fs.img '${snapshot}'`)).toContain('identical');
});

it('virsh blockcopy imports the disk of a running guest', async () => {
  await host.grantSocket();
  await host.sh(
    "truncate -s 64M /srv/fs.img && qemu-io -f raw -c 'write -P 7 0 1M' 'nbd+unix:///vm1?socket=/run/dmiod/nbd.sock'",
  );
  await host.define('vm1', createFileDisk('/srv/fs.img', 'raw'));
  await host.sh('virsh start vm1');
  const guest = host.getConsole('vm1');
  await guest.waitForWrites(20);
  host.putFile('srv/disk.xml', DISK);
  await host.sh(`cd /srv && ${findDocumented(/^virsh blockcopy .*/m)}`);
  await guest.waitForWrites(20);
  expect(await host.sh('virsh dumpxml vm1')).toContain("protocol='nbd'");
  expect(await host.sh('virsh dumpxml --inactive vm1')).toContain("protocol='nbd'");
});
