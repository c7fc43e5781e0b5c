// Follows the move from an md mirror in docs/tasks/migration.md, on 512e disks.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

it('moves a filesystem from md to dmiod, and keeps its sector size', async () => {
  guest = new Guest('migration');
  const page = readFileSync(join(ROOT, 'docs/tasks/migration.md'), 'utf8');
  const { code } = await guest.boot(`
    modprobe sd_mod; modprobe scsi_debug add_host=3 per_host_store=1 dev_size_mb=32 physblk_exp=3 delay=0
    until [ -b /dev/sdb -a -b /dev/sdc ]; do sleep 0.2; done; udevadm settle
    mdadm --create /dev/md0 --quiet --run --level=1 --raid-devices=2 --assume-clean /dev/sd[bc]
    mkfs.ext4 -q /dev/md0; mkdir /srv/data
    echo "UUID=$(blkid -po value -s UUID /dev/md0) /srv/data ext4 defaults 0 2" >> /etc/fstab
    udevadm settle; mount /dev/md0 /srv/data; cp /usr/bin/perl /srv/data
    ${sectionToScript(page, 'Move from an md mirror')}
    [ $(findmnt -no SOURCE /srv/data) -ef /dev/dmiod/data ]
    [ $(blockdev --getss /dev/dmiod/data) = 512 ]
    cmp /srv/data/perl /usr/bin/perl
    dmio scrub data --dry-run; in_sync
    fails grep 'Array UUID' <(mdadm --examine /dev/sd[bc])

    echo LVM IN A PARTITION
    dmio doctor --install-lvm-filter
    dmio create parts --mirror /dev/sda; dmio attach parts
    echo , | sfdisk -q --lock --label gpt /dev/dmiod/parts; udevadm settle
    vgcreate -q vg /dev/disk/by-id/dmiod-name-parts-part1; lvcreate -qy -n lv -L 8M vg; mkfs.ext4 -q /dev/vg/lv
    for round in 1 2 3; do dmio detach parts --unmount; dmio attach parts; mount /dev/vg/lv /mnt; done
  `);
  expect(code).toBe(0);
});
