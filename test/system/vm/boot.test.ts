// Tests boot and shutdown in a user-mode-linux guest: a mirror is attached and mounted at
// boot, and a shutdown leaves both the filesystem and the mirror clean. The legs are the guest's
// disks /dev/ubdb and /dev/ubdc.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { Guest } from './support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

/** Succeeds if an unprivileged user in libvirt's group can write to the mirror. */
const OPEN_AS_QEMU =
  "setpriv --reuid 64055 --regid libvirt-qemu --clear-groups nbdinfo --can write 'nbd+unix:///data?socket=/run/dmiod/nbd.sock'";

/**
 * Returns the commands of "Mounting a filesystem at boot" in systemd/README.md, with the guest's
 * disks as the legs. Asserts that the commands create the mirror and add it to /etc/fstab.
 */
function readReadmeScript(): string {
  const text = readFileSync(join(ROOT, 'systemd/README.md'), 'utf8');
  const [, block = ''] = /## Mounting a filesystem at boot\n[^]*?```\n([^`]*)```/.exec(text) ?? [];
  const script = block
    .replace('/dev/disk/by-id/one', '/dev/ubdb')
    .replace('/dev/disk/by-id/two', '/dev/ubdc');
  expect(script).toMatch(/dmio create data --mirror \/dev\/ubdb \/dev\/ubdc\n[^]*>> \/etc\/fstab/);
  return script;
}

/** Runs the documented commands that give libvirt's group the NBD socket, and checks them across a restart. */
function readLibvirtScript(): string {
  const text = readFileSync(join(ROOT, 'docs/tasks/virtual-machines.md'), 'utf8');
  const [commands = 'false'] = /chgrp libvirt-qemu [^`]*/.exec(text) ?? [];
  return `groupadd --system libvirt-qemu
      fails ${OPEN_AS_QEMU}
      ${commands}
      ${OPEN_AS_QEMU}
      systemctl restart dmiod
      ${OPEN_AS_QEMU}`;
}

it("unmounts a manually mounted filesystem before the daemon stops at a reboot, and keeps libvirt's access", async () => {
  guest = new Guest('boot-manual-mount');
  const { code, console } = await guest.boot(
    `if [ ! -e /host/rebooted ]; then
      dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean --force
      ${readLibvirtScript()}
      dmio attach data /dev/nbd0
      mkfs.ext4 -q /dev/nbd0
      mount /dev/nbd0 /mnt
      cp /usr/bin/perl /mnt
      touch /host/rebooted
      systemctl --no-block reboot
      sleep infinity
    fi
    ${OPEN_AS_QEMU}
    attach
    mount /dev/nbd0 /mnt
    cmp /mnt/perl /usr/bin/perl
    fails grep 'EXT4-fs (nbd0).*recover' <(dmesg)
    umount /mnt; dmio detach data
    legs_equal`,
    { orderly: true },
  );
  expect(console).not.toMatch(/I\/O error/);
  expect(code).toBe(0);
});

it('mounts a filesystem from fstab at boot, and leaves it and its mirror clean at a power-off', async () => {
  guest = new Guest('boot');
  const first = await guest.boot(
    `${readReadmeScript()}
    dmio wait data --in-sync --timeout 600
    mount /dev/dmiod/data /mnt
    cp /usr/bin/perl /mnt`,
    { orderly: true },
  );
  expect(first.code).toBe(0);

  const second = await guest.boot(
    `cmp /srv/data/perl /usr/bin/perl
    blockdev --getsize64 /dev/dmiod/data > /root/size
    fails grep 'EXT4-fs (nbd100).*recover' <(dmesg)
    fails grep -i resync <(journalctl -u dmiod -o cat)
    dmio status data --check
    echo A SECOND PATH TO THE MIRROR IS NO PROBLEM
    view=$(losetup --read-only --find --show /dev/dmiod/data); udevadm settle
    dmio status > /run/status; dmio doctor >> /run/status; fails grep $view /run/status
    grep -E '^ok +watermark boost' /run/status
    losetup -d $view; udevadm settle
    echo A MIRROR THAT IS NOT ATTACHED
    systemctl stop srv-data.mount
    systemctl stop dmiod-attach@data
    [ ! -e /sys/block/nbd100/pid ]
    refused 15 dmio status --check
    until grep 'but is not attached' <(journalctl -u dmiod-monitor -o cat); do sleep 0.2; done
    echo THE PRINTED COMMAND FAILS IF THE ATTACH DOES
    client=$(type -P nbd-client); mv $client /root/
    fails systemctl restart dmiod-attach@data
    mv /root/nbd-client $client
    eval "$(dmio status --json | jq -r '.devices[0].conditions[0].command')"
    [ -e /dev/dmiod/data ]; dmio status --check
    echo LVM HANGS ON A DEVICE THAT THE DAEMON HAS FORGOTTEN, BUT DOCTOR DOES NOT
    mv /var/lib/dmiod /var/lib/gone; systemctl restart dmiod
    dmio doctor > /run/doctor; grep -E '^warn +LVM' /run/doctor
    dmio assemble --scan
    cmp -n 4096 /dev/dmiod/data /dev/ubdb --ignore-initial=0:1048576
    until dmio status --check > /dev/null; do sleep 0.2; done
    dmio detach data --unmount --persistent; dmio status --check
    legs_equal
    e2fsck -fn '/dev/ubdb?offset=1048576'`,
  );
  expect(first.console + second.console).not.toMatch(/FAILED|I\/O error|EXT4-fs error/);
  expect(second.code).toBe(0);
});
