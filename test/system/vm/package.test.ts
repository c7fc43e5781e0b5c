// Tests upgrade, removal, reinstallation and purge of the Debian package in a user-mode-linux guest.
// setup.ts has already installed the package, and checked that the daemon starts.
import { execFileSync } from 'node:child_process';

import { VERSION } from '../../../core/control/version.ts';
import { Guest } from './support/guest.ts';
import { PACKAGE } from './support/image.ts';
import { LOAD_SCRIPT } from './support/load.ts';
import { describeSteps } from './support/steps.ts';

const NEXT_VERSION = `${VERSION}+next`;

/**
 * Writes next.deb to `dir`. This is the package under test with the version NEXT_VERSION, which its
 * programs also report. The package is not compressed, so that the guest installs it quickly.
 */
function buildNextPackage(dir: string): void {
  const script = `dpkg-deb --raw-extract "$0" tree
    sed -i 's/^Version: .*/&+next/' tree/DEBIAN/control
    sed -i 's/VERSION = "${VERSION}"/VERSION = "${NEXT_VERSION}"/' tree/usr/lib/dmiod/dist/bin/*.js
    dpkg-deb --root-owner-group -Znone --build tree next.deb
    rm -r tree`;
  execFileSync('sh', ['-ec', script, PACKAGE], { cwd: dir });
}

/**
 * Upgrades the package while fio writes to /mnt and verifies its data. The first attempt stops at a
 * configuration that the new version rejects. systemd gives a unit a new invocation ID at each start.
 */
const UPGRADE_SCRIPT = `${LOAD_SCRIPT}
    invocations() { systemctl show -P InvocationID "$@" | grep .; }
    untouched='dmiod-attach@data.service dmiod-detach.service dmiod.socket'
    [ $(invocations $untouched | tee /run/untouched | wc -l) = 3 ]
    old=$(invocations dmiod)
    load /mnt/load & fio=$!
    wait_for_writes
    printf '# mine\\n[hooks]\\n' >> /etc/dmiod/dmiod.toml
    refused 1 dpkg -i /host/next.deb
    [ $(invocations dmiod) = $old ]
    wait_for_writes
    sed -i '$d' /etc/dmiod/dmiod.toml
    dpkg --configure dmiod
    dmio version | grep '^dmiod  *${NEXT_VERSION}'
    [ /proc/$(systemctl show -P MainPID dmiod)/exe -ef /usr/bin/node ]
    wait_for_writes
    touch /run/stop; wait $fio
    invocations $untouched | cmp - /run/untouched
    grep '# mine' /etc/dmiod/dmiod.toml
    dmesg > /run/dmesg; fails grep -i 'i/o error' /run/dmesg`;

describeSteps('the Debian package', () => new Guest('package'), {
  prepare: (guest) => {
    buildNextPackage(guest.shareDir);
  },
  steps: [
    {
      name: 'serves a filesystem from a mirror that is attached at boot',
      script: `
          export DEBIAN_FRONTEND=noninteractive
          dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean >/dev/null
          dmio attach data /dev/nbd0 --persistent
          systemctl start dmiod-attach@data
          blockdev --getsize64 /dev/nbd0 > /root/size
          mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt; echo kept > /mnt/file`,
    },
    {
      name: 'upgrades under a busy filesystem, but keeps the old daemon while the configuration is invalid',
      script: UPGRADE_SCRIPT,
    },
    {
      name: 'refuses removal while a mirror is mounted, even if the daemon is stopped',
      script: `
          refused 1 dpkg --remove dmiod
          systemctl stop dmiod
          refused 1 dpkg --remove dmiod
          systemctl start dmiod
          cat /mnt/file; umount /mnt
          e2fsck -fn /dev/nbd0`,
    },
    {
      name: 'detaches the mirror at removal, and serves it again after reinstallation',
      script: `
          dpkg --remove dmiod
          [ ! -e /sys/block/nbd0/pid ]
          fails systemctl is-active dmiod.service
          dpkg -i /host/next.deb
          systemctl is-active dmiod.service
          # The removal has detached the mirror, which is still set up to attach at boot.
          dmio status data --json | grep -o '"code":"attachment-missing"'
          systemctl restart dmiod-attach@data
          dmio status data --check`,
    },
    {
      name: 'leaves no files or units behind after a purge',
      script: `
          dpkg --purge dmiod
          for path in /etc/dmiod /var/lib/dmiod /run/dmiod /usr/lib/dmiod /usr/bin/dmio; do [ ! -e $path ]; done
          fails systemctl is-active dmiod.service
          fails ls /etc/systemd/system/*.wants/dmiod*`,
    },
    {
      name: 'keeps the data on the legs across a purge',
      script: `
          legs_equal
          dpkg -i /host/next.deb
          systemctl is-active dmiod.service
          dmio zero-superblock /dev/ubdb; dmio zero-superblock /dev/ubdc
          dmio create again --mirror /dev/ubdb /dev/ubdc --assume-clean --force >/dev/null
          dmio attach again /dev/nbd0; mount /dev/nbd0 /mnt; grep kept /mnt/file
          dmio status again | grep -o '/dev/nbd0 on /mnt'
          umount /mnt`,
    },
    {
      name: "reports a failed leg in the events, under its MESSAGE_ID in the journal, and in the unit's status",
      script: `
          journalctl MESSAGE_ID=6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a01 -o cat --no-pager | tee /run/ids; [ ! -s /run/ids ]
          systemctl restart dmiod; await_devices
          dmio leg fail again 1
          dmio --json events again | grep '"kind":"leg-failed"'
          journalctl MESSAGE_ID=6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a01 DMIOD_DEVICE=again -o cat --no-pager | grep failed
          until systemctl show -P StatusText dmiod | grep 'again is DEGRADED'; do sleep 0.2; done
          dmio detach again`,
    },
  ],
  check: (console) => {
    expect(console).not.toMatch(/FAILED|EXT4-fs error|Aborting journal/);
  },
});
