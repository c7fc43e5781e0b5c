// A guest writes to a volume of docs/setup/two-hosts.md while its hosts go through disk failures and maintenance.
// Every failed request reaches the guest.
import { DaemonHost } from '../cluster/daemon-host.ts';
import { NetworkSwitch, waitUntil } from '../cluster/host.ts';
import { waitForServer } from '../../support/process/move-hosts.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { findDocumented, findMoveCommand, setUpPeers } from './documented.ts';
import { QemuGuest } from './guest.ts';
import { installGuest } from './image.ts';

const DRIVE = findDocumented(/-drive \S+/).replaceAll('error=stop', 'error=report');
const dir = createTempDir();
let network: NetworkSwitch;
let a: DiskHost;
let b: DiskHost;

/** A host whose /srv is ext4 on a loop device. */
class DiskHost extends DaemonHost {
  private readonly image = `${this.dir}/srv.img`;

  override async powerOn(): Promise<void> {
    await super.powerOn();
    await this.mountDisk();
  }

  /** Shrinks the loop device to nothing, so that every request of the filesystem fails. */
  override async failDisk(): Promise<void> {
    const { image } = this;
    await this.sh(`truncate -s 0 ${image} && losetup -c $(losetup -n -O NAME -j ${image})`);
  }

  async replaceDisk(): Promise<void> {
    await this.sh(`umount -l /srv && rm ${this.image}`);
    await this.mountDisk();
  }

  private async mountDisk(): Promise<void> {
    const { image } = this;
    await this.sh(`[ -e ${image} ] || mke2fs -q -t ext4 ${image} 1G; mount -o loop ${image} /srv`);
  }
}

beforeAll(async () => {
  network = await NetworkSwitch.start();
  [a, b] = [new DiskHost(dir, 'node-a', network), new DiskHost(dir, 'node-b', network)];
  await setUpPeers([a, b]);
  // A full resync visits every region, even an empty one, so the documented size would take minutes.
  await a.sh(findMoveCommand('dmio create').replace('20G', '64M'));
  await installGuest(`nbd+unix:///vm1?socket=${a.socket}`);
});

afterAll(async () => {
  await Promise.all([a.powerOff(), b.powerOff()]);
  network.close();
});

it('a guest writes throughout a disk failure on each host, two upgrades and a reboot of the idle host', async () => {
  const guest = await QemuGuest.start(dir, DRIVE.split(' '), ['nsenter', ...a.nsenterArgs]);
  const waitForWrites = (): Promise<void> => guest.console.waitForWrites(20);
  const waitForRecovery = async (): Promise<void> => {
    await waitForWrites();
    expect(await waitForServer([a])).toBe(a);
    await waitForWrites();
  };
  await waitForWrites();

  for (const host of [b, a]) {
    await host.failDisk();
    await waitUntil('vm1 is degraded', async () => (await a.status()).state === 'degraded');
    await waitForWrites();
    await host.replaceDisk();
    await a.sh(findMoveCommand('dmio leg replace').replaceAll('node-b', host.name));
    await waitForRecovery();
  }

  for (const host of [b, a]) {
    await host.sh('systemctl restart dmiod');
    await waitForRecovery();
  }

  await b.shutDown();
  await waitForWrites();
  await b.boot();
  await waitForRecovery();

  await guest.execute('stop');
  expect(await b.hashLeg()).toBe(await a.hashLeg());
  expect(await b.status()).toMatchObject({ role: 'forward', state: 'in-sync' });
});
