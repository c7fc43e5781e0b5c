// A simulated host (test/cluster/host.ts) that runs dmiod and Debian's libvirtd at their default paths, so that the
// commands of the documentation run unchanged. libvirt runs QEMU as its usual user, libvirt-qemu.
import { randomUUID } from 'node:crypto';
import { existsSync, mkdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ClusterHost, waitUntil, type NetworkSwitch } from '../cluster/host.ts';
import { DMIO, DMIOD } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import { GuestConsole } from './console.ts';
import { findDocumented } from './documented.ts';
import { buildImage, KERNEL_ARGS } from './image.ts';

const ADDRESSES = { 'node-a': '192.0.2.1', 'node-b': '192.0.2.2' } as const;

const readShipped = (file: string): string => readFileSync(join(ROOT, 'systemd', file), 'utf8');

export class LibvirtHost extends ClusterHost {
  constructor(dir: string, name: keyof typeof ADDRESSES, network: NetworkSwitch) {
    super(dir, name, ADDRESSES[name], network);
    const dmio = `#!/bin/sh\nexec ${process.execPath} ${DMIO} "$@"\n`;
    const hosts = Object.entries(ADDRESSES).map(([host, address]) => `${address} ${host}\n`);
    this.putFile('usr/bin/dmio', dmio, 0o755);
    this.putFile('usr/lib/dmiod/libvirt-hook', readShipped('libvirt-hook'), 0o755);
    this.putFile('etc/hosts', hosts.join(''));
    this.putFile('etc/dmiod/dmiod.toml', readShipped('dmiod.toml'));
    // Migrations use plain TCP instead of ssh, which is safe in the private network of the test.
    const libvirtd = `listen_tls = 0\nlisten_tcp = 1\nauth_tcp = "none"\nhost_uuid = "${randomUUID()}"\n`;
    this.putFile('libvirt/libvirtd.conf', libvirtd);
    // The hosts share the machine's kernel, and must leave its cgroups and AppArmor profiles alone.
    this.putFile('libvirt/qemu.conf', 'cgroup_controllers = []\nsecurity_driver = "none"\n');
    this.putFile('log/dmiod.log', '');
    this.putFile('disk.img', Buffer.alloc(48 * 2 ** 20));
    for (const name of ['lib/libvirt', 'srv', 'cache'])
      mkdirSync(join(this.dir, name), { recursive: true });
  }

  /** Powers the host on, and starts dmiod and libvirtd with the documented hook. */
  async boot(): Promise<void> {
    const { kernel, initrd } = await buildImage();
    await this.powerOn();
    // Copy the guest's image, because libvirt changes the owner of the files.
    await this.sh(`set -e; cd ${this.dir}
      mount --bind srv /srv; mount --bind libvirt /etc/libvirt; mount --bind cache /var/cache/libvirt
      mount -t tmpfs cgroup /sys/fs/cgroup; cp ${kernel} ${initrd} /srv`);
    if (!existsSync(join(this.dir, 'libvirt/hooks')))
      await this.sh(findDocumented(/^mkdir -p \/etc\/libvirt\/hooks.*/m));
    this.startInBackground('virtlogd & libvirtd --listen 2>>/var/log/libvirtd.log');
    await this.startDaemon();
    await waitUntil('libvirtd runs', async () => (await this.run('virsh list')).code === 0, 500);
  }

  /** Starts dmiod, and gives its socket the owner and mode that it has with the shipped dmiod.socket. */
  async startDaemon(): Promise<void> {
    const countStarts = (): number =>
      this.getFile('log/dmiod.log').toString().split('"ready"').length;
    const before = countStarts();
    const start = `echo $$ >/run/dmiod.pid; exec ${process.execPath} ${DMIOD}`;
    this.startInBackground(`${start} 2>>/var/log/dmiod.log`);
    await waitUntil(`dmiod runs on ${this.name}`, () => countStarts() > before);
    const [, mode = ''] = /^SocketMode=(.*)/m.exec(readShipped('dmiod.socket')) ?? [];
    await this.sh(`chmod ${mode} /run/dmiod/nbd.sock`);
  }

  async stopDaemon(): Promise<void> {
    await this.sh('read p </run/dmiod.pid; kill $p; while [ -e /proc/$p/exe ]; do sleep 0.1; done');
  }

  /** Runs the documented command that lets libvirt's user open the socket. */
  async grantSocket(): Promise<void> {
    await this.sh(findDocumented(/chgrp libvirt-qemu .*/));
  }

  /** Puts the filesystem that the guest expects on the first 32 MiB of a device. */
  async format(device: string): Promise<void> {
    await this.sh(`mke2fs -q -F -t ext4 -b 4096 /srv/fs.img 32M &&
      qemu-img convert -n -f raw -O raw /srv/fs.img 'nbd+unix:///${device}?socket=/run/dmiod/nbd.sock'`);
  }

  /** Defines a guest that runs init.c. `disk` is a <disk> element, and `extra` holds further children of <domain>. */
  async define(guest: string, disk: string, extra = ''): Promise<void> {
    const xml = `<domain type='qemu'>
      <name>${guest}</name><memory unit='MiB'>128</memory><on_reboot>destroy</on_reboot>${extra}
      <os>
        <type arch='x86_64'>hvm</type><cmdline>${KERNEL_ARGS}</cmdline>
        <kernel>/srv/vmlinuz</kernel><initrd>/srv/initrd</initrd>
      </os>
      <devices>
        ${disk}
        <serial type='file'><source path='/var/log/${guest}.console'/></serial>
        <controller type='usb' model='none'/><memballoon model='none'/>
      </devices>
    </domain>`;
    this.putFile(`srv/${guest}.xml`, xml);
    await this.sh(`virsh define /srv/${guest}.xml`);
  }

  /** Returns the console of a guest, which starts empty whenever the guest starts or arrives on this host. */
  getConsole(guest: string): GuestConsole {
    return new GuestConsole(join(this.dir, `log/${guest}.console`));
  }
}
