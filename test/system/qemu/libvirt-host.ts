// A simulated host that also runs Debian's libvirtd. libvirt runs QEMU as its usual user, libvirt-qemu.
import { randomUUID } from 'node:crypto';
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { DaemonHost, readShipped, type HostName } from '../cluster/daemon-host.ts';
import type { NetworkSwitch } from '../cluster/host.ts';
import { GuestConsole } from './console.ts';
import { findDocumented } from './documented.ts';
import { buildImage } from './image.ts';

export class LibvirtHost extends DaemonHost {
  constructor(dir: string, name: HostName, network: NetworkSwitch) {
    super(dir, name, network);
    this.putFile('usr/lib/dmiod/libvirt-hook', readShipped('libvirt-hook'), 0o755);
    const libvirtd = `host_uuid = "${randomUUID()}"\n`;
    this.putFile('libvirt/libvirtd.conf', libvirtd);
    // The hosts share the machine's kernel, and must leave its cgroups and AppArmor profiles alone.
    this.putFile('libvirt/qemu.conf', 'cgroup_controllers = []\nsecurity_driver = "none"\n');
    for (const name of ['lib/libvirt', 'cache'])
      mkdirSync(join(this.dir, name), { recursive: true });
  }

  /** Powers the host on, and starts dmiod and libvirtd. */
  override async boot(): Promise<void> {
    await this.powerOn();
    await this.sh(`set -e; cd ${this.dir}
      mount --bind libvirt /etc/libvirt; mount --bind cache /var/cache/libvirt
      mount -t tmpfs cgroup /sys/fs/cgroup`);
    this.startInBackground('virtlogd');
    await Promise.all([this.sh('systemctl start libvirtd'), this.startDaemon()]);
  }

  /** Runs the documented commands that let libvirt's user open the socket, also after a restart. */
  async grantSocket(): Promise<void> {
    await this.sh(`set -e; ${findDocumented(/chgrp libvirt-qemu [^`]*/)}`);
  }

  /** Copies the boot disk to /srv/fs.img, and from there to the first 32 MiB of a device. */
  async installGuest(device: string): Promise<void> {
    await this.sh(`cp ${await buildImage()} /srv/fs.img &&
      qemu-img convert -n -f raw -O raw /srv/fs.img 'nbd+unix:///${device}?socket=/run/dmiod/nbd.sock'`);
  }

  /** Defines a guest that boots from the <disk> element `disk`. `extra` holds further children of <domain>. */
  async define(guest: string, disk: string, extra = ''): Promise<void> {
    const xml = `<domain type='qemu'>
      <name>${guest}</name><memory unit='MiB'>128</memory><on_reboot>destroy</on_reboot>${extra}
      <os><type arch='x86_64'>hvm</type></os>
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
