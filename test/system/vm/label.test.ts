// Connects labeled disks to a system that has never had dmiod. That system must not use their content by itself, but
// must be able to read it as docs/tasks/recovery.md and docs/tasks/migration.md describe.
import { readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { ALLOW_SMALL_XFS, Guest } from './support/guest.ts';

/** Returns the commands in a section of a page in docs/tasks, for the disk with ext4. */
function readCommands(page: string, title: string): string {
  const text = readFileSync(join(ROOT, 'docs/tasks', page), 'utf8');
  return sectionToScript(text, title).replaceAll('/dev/sdb', '/dev/ubdb');
}

/** The type that blkid reports for the content of each of the disks /dev/ubdb to /dev/ubdf. */
const CONTENTS = 'declare -A types=([b]=ext4 [c]=xfs [d]=btrfs [e]=LVM2_member [f]=crypto_LUKS)';

const FILL_MIRRORS = `${CONTENTS}; ${ALLOW_SMALL_XFS}
  for x in \${!types[@]}; do dmio create $x --mirror /dev/ubd$x --size 48M; dmio attach $x; done
  mkdir /root/tree; cp /usr/bin/dash /root/tree
  mkfs.ext4 -q -d /root/tree /dev/dmiod/b
  mkfs.xfs -q /dev/dmiod/c
  mkfs.btrfs -q --mixed /dev/dmiod/d
  vgcreate -q vg /dev/dmiod/e; lvcreate -qy -n lv -L 8M vg
  cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --luks2-keyslots-size 1M /dev/dmiod/f /etc/hostname`;

/** No filesystem on a mirror may receive that mirror's backup, whatever lies between the two. */
const BACK_UP_ONTO_ITSELF = `
  refuse_backup() {
    refused 2 dmio backup create $1 $2/backup; [ ! -e $2/backup ]
    dmio backup create --dry-run f $2/backup
  }
  mount /dev/dmiod/b /mnt; refuse_backup b /mnt
  ln -s /mnt /root/link; refuse_backup b /root/link; umount /mnt
  mount /dev/dmiod/d /mnt; refuse_backup d /mnt; umount /mnt
  cryptsetup open --type plain --cipher aes-xts-plain64 --key-size 256 --key-file /usr/bin/dash /dev/vg/lv secret
  mkfs.ext4 -q /dev/mapper/secret; mount /dev/mapper/secret /mnt; refuse_backup e /mnt
  umount /mnt; udevadm settle; cryptsetup close secret`;

/** udev's probe must find a leg on an enlarged disk that has a bad sector in any part of its label. */
const PROBE_BAD_SECTORS = `
  dmio detach d; dmio remove d
  dmsetup create large --table $'0 131072 linear /dev/ubdd 0\\n131072 8192 zero'
  dmsetup create bad --table '0 139264 dust /dev/mapper/large 0 512'; dmsetup message bad 0 enable
  for sector in 0 8 100 1024; do
    udevadm settle; dmsetup message bad 0 addbadblock $sector; blockdev --flushbufs /dev/mapper/bad
    fails dd if=/dev/mapper/bad of=/dev/null skip=$sector count=1 status=none
    /usr/lib/dmiod/dmiod-probe /dev/mapper/bad 139264 | grep DMIOD_LEG_UUID
    dmsetup message bad 0 removebadblock $sector
  done`;

/** udev must not read a suspended device-mapper device, which would hang, and must remember that it is a leg. */
const PROBE_SUSPENDED = `
  udevadm settle; dmsetup suspend large
  timeout 60 udevadm trigger --settle /dev/mapper/large
  udevadm info /dev/mapper/large | grep -x 'E: ID_FS_TYPE=dmiod_member'
  dmsetup resume large`;

const USE_WITHOUT_DMIOD = `${CONTENTS}
  fails command -v dmio
  modprobe -a xfs btrfs; udevadm settle
  vgchange -ay; btrfs device scan
  [ -z "$(pvs --noheadings; btrfs filesystem show --all-devices)" ]
  for x in \${!types[@]}; do
    disk=/dev/ubd$x
    [ "$(blkid -p -o value -s TYPE -s PTTYPE $disk)" = PMBR ]
    [ "$(lsblk --noheadings --raw --output TYPE,FSTYPE $disk)" = 'disk ' ]
    fails mount -t ext4,xfs,btrfs $disk /mnt
    fails cryptsetup isLuks $disk
    [ $(blkid -p --offset 1M -o value -s TYPE $disk) = \${types[$x]} ]
  done
  fails pvcreate /dev/ubde < /dev/null

  mkdir /rescue
  ${readCommands('recovery.md', 'Mount a leg without dmiod')}
  cmp /rescue/files/dash /usr/bin/dash
  ${readCommands('migration.md', 'Stop using dmiod on a labeled disk')}
  udevadm settle; mount /dev/ubdb1 /mnt; cmp /mnt/dash /usr/bin/dash`;

let guest: Guest;
afterEach(() => guest.destroy());

it('keeps a system without dmiod from using ext4, XFS, Btrfs, LVM and LUKS on a disk, but lets it read the data', async () => {
  guest = new Guest('label', { legBytes: 64 * 2 ** 20, disks: 5 });
  const script = FILL_MIRRORS + BACK_UP_ONTO_ITSELF + PROBE_BAD_SECTORS + PROBE_SUSPENDED;
  expect((await guest.boot(script, { orderly: true })).code).toBe(0);
  // Without its copy-on-write file, the guest starts from the image that lacks dmiod.
  rmSync(guest.root);
  expect((await guest.boot(USE_WITHOUT_DMIOD)).code).toBe(0);
});
