// Upgrades the Debian package of the earlier version in a guest, while fio verifies its writes to a filesystem.
// Then gives the disks labels, after which the earlier version must refuse them.
import { copyFileSync } from 'node:fs';
import { join } from 'node:path';

import { VERSION } from '../../../core/control/version.ts';
import { Guest } from '../vm/support/guest.ts';
import { LOAD_SCRIPT } from '../vm/support/load.ts';
import { describeSteps } from '../vm/support/steps.ts';
import { EARLIER_PACKAGE, EARLIER_VERSION } from './earlier.ts';

// The margin of 0.5% that the earlier version leaves on these disks has room for a label.
describeSteps('the Debian package', () => new Guest('upgrade', { legBytes: 256 * 2 ** 20 }), {
  prepare: (guest) => {
    guest.sharePackage();
    copyFileSync(EARLIER_PACKAGE, join(guest.shareDir, 'earlier.deb'));
  },
  helpers: LOAD_SCRIPT,
  steps: [
    {
      name: 'serves a busy filesystem with a snapshot in the earlier version',
      script: `
          export DEBIAN_FRONTEND=noninteractive
          install() { dpkg -i /host/$1.deb; dmio version | grep "^dmiod  *$2 "; }
          dpkg --purge dmiod
          install earlier ${EARLIER_VERSION}
          dmio create data --mirror /dev/ubdb /dev/ubdc --snapshot-space 40%
          dmio attach data /dev/nbd0 --persistent
          systemctl start dmiod-attach@data
          mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt; cp /usr/bin/perl /mnt
          dmio snapshot create data@before
          hash_snapshot() { nbdcopy 'nbd+unix:///data@before?socket=/run/dmiod/nbd.sock' /run/snapshot; md5sum /run/snapshot; }
          hash_snapshot > /run/hash
          load /mnt/load & fio=$!
          wait_for_writes`,
    },
    {
      name: 'upgrades under the mounted filesystem',
      script: `
          install dmiod ${VERSION}; wait_for_writes
          dmio status --check
          [ ! -e /usr/lib/dmiod/node ]
          [ /proc/$(systemctl show -P MainPID dmiod)/exe -ef /usr/bin/node ]`,
    },
    {
      name: 'downgrades and upgrades again',
      script: `
          install earlier ${EARLIER_VERSION}; wait_for_writes
          install dmiod ${VERSION}; wait_for_writes`,
    },
    {
      name: 'labels the disks with the commands that the status suggests',
      script: `
          for disk in /dev/ubdb /dev/ubdc; do
            fails is_labeled $disk; lsblk -dno FSTYPE $disk | grep -x dmiod_member
            dmio wait data --in-sync; dmio status data | tee /run/status
            $(grep -x " *dmio leg replace data $disk $disk" /run/status || echo false)
            dmio wait data --in-sync; is_labeled $disk; wait_for_writes
          done`,
    },
    {
      name: 'has kept the filesystem and the snapshot intact',
      script: `
          touch /run/stop; wait $fio
          hash_snapshot > /run/hash-after; cmp /run/hash /run/hash-after
          umount /mnt; e2fsck -fn /dev/nbd0
          mount /dev/nbd0 /mnt; cmp /usr/bin/perl /mnt/perl; umount /mnt
          dmio scrub data | grep "no mismatches"
          dmesg > /run/dmesg; fails grep -i 'i/o error' /run/dmesg`,
    },
    {
      name: 'refuses the labeled disks in the earlier version, and leaves them unchanged',
      script: `
          dmio detach data --persistent; systemctl stop dmiod.socket dmiod
          md5sum /dev/ubd[bc] > /run/disks
          dpkg -i /host/earlier.deb; systemctl start dmiod; await_devices
          refused 12 dmio status data --check; dmio status data > /run/status
          tr -s ' \\n' ' ' < /run/status | grep -o '/dev/ubd[bc] has the required features 0x00000040, which'
          fails dmio create new --mirror /dev/ubdb /dev/ubdc --force
          md5sum --check /run/disks
          install dmiod ${VERSION}; dmio wait data --in-sync; dmio scrub data --dry-run`,
    },
  ],
  check: (console) => {
    expect(console).not.toMatch(/FAILED|EXT4-fs error/);
  },
});
