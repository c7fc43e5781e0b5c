// Upgrades the Debian package of the earlier version in a guest, while fio verifies its writes to a filesystem.
import { copyFileSync } from 'node:fs';
import { join } from 'node:path';

import { VERSION } from '../../../core/control/version.ts';
import { Guest } from '../vm/support/guest.ts';
import { LOAD_SCRIPT } from '../vm/support/load.ts';
import { EARLIER_PACKAGE, EARLIER_VERSION } from './earlier.ts';

let guest: Guest;
afterEach(() => guest.destroy());

it('upgrades and downgrades under a mounted filesystem', async () => {
  guest = new Guest('upgrade');
  guest.sharePackage();
  copyFileSync(EARLIER_PACKAGE, join(guest.shareDir, 'earlier.deb'));
  const { code, console } = await guest.boot(`${LOAD_SCRIPT}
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
    wait_for_writes
    install dmiod ${VERSION}; wait_for_writes
    dmio status --check
    [ ! -e /usr/lib/dmiod/node ]
    [ /proc/$(systemctl show -P MainPID dmiod)/exe -ef /usr/bin/node ]
    install earlier ${EARLIER_VERSION}; wait_for_writes
    install dmiod ${VERSION}; wait_for_writes
    touch /run/stop; wait $fio
    hash_snapshot > /run/hash-after; cmp /run/hash /run/hash-after
    umount /mnt; e2fsck -fn /dev/nbd0
    mount /dev/nbd0 /mnt; cmp /usr/bin/perl /mnt/perl; umount /mnt
    dmio scrub data
    dmesg > /run/dmesg; fails grep -i 'i/o error' /run/dmesg`);
  expect(console).not.toMatch(/FAILED|EXT4-fs error/);
  expect(code).toBe(0);
});
