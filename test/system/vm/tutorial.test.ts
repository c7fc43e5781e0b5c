// Follows docs/setup/one-host.md in a guest, and then the tasks that need a real kernel: rolling back the
// mounted filesystem, repairing and replacing disks, and growing mirrors. /dev/ubdd is the backup disk.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { ALLOW_SMALL_XFS, Guest } from './support/guest.ts';
import { describeSteps, type Step } from './support/steps.ts';

/** Returns the commands in the given sections of a page in docs/, adapted to the guest's disks. */
function readCommands(page: string, ...titles: string[]): string {
  const text = readFileSync(join(ROOT, 'docs', page), 'utf8');
  return titles
    .map((title) => sectionToScript(text, title))
    .join('')
    .replaceAll('by-id/DISK', 'by-id/dm-name-DISK')
    .replaceAll('/dev/disk/by-id/BACKUP', '/dev/ubdd');
}

/**
 * Creates three rotational 512e disks at every boot, of which DISK3 is larger. dm-dust provides bad
 * sectors, and its offset hides the content from udev on the lower layers. The data is on ubd disks,
 * which survive a reboot. Their dm-delay devices only inherit the limits of a scsi_debug disk, by naming
 * it as their flush device.
 */
const CONNECT_DISKS = `cat > /root/disks <<'END'
set -e
modprobe sd_mod; modprobe scsi_debug physblk_exp=3 virtual_gb=1 delay=0
until [ -b /dev/sda ]; do sleep 0.1; done; udevadm settle
echo 1 > /sys/block/sda/queue/rotational
disk() {
  dmsetup create base$1 --table "0 196608 delay $2 0 0 $2 0 0 /dev/sda 0 0"
  dmsetup create DISK$1 --table "0 $3 dust /dev/mapper/base$1 2048 512"
}
disk 1 /dev/ubdb 98304; disk 2 /dev/ubdc 98304; disk 3 /dev/ubde 163840
END
printf '%s\\n' [Unit] DefaultDependencies=no After=systemd-udevd.service [Service] Type=oneshot RemainAfterExit=yes \\
  'ExecStart=/bin/sh /root/disks' [Install] WantedBy=sysinit.target > /etc/systemd/system/disks.service
systemctl enable --now disks`;

/** Returns the commands of a section, preceded by a check that `dmio status` prints the first one. */
function followStatus(title: string): string {
  const commands = readCommands('tasks/recipes.md', title);
  const [first = ''] = commands.replace(/\S*DISK3/, 'NEW').split('\n');
  return `timeout 300 sh -c 'until dmio status | grep -x " *${first}"; do sleep 0.2; done'
    dmio status
    ${commands}
    dmio wait data --in-sync
    dmio status --check
    read_file`;
}

const AGE_DISKS: readonly Step[] = [
  {
    name: 'repairs a bad sector as the status and the recipe say',
    script: `
      read_file() { dd if=/srv/data/perl iflag=direct bs=1M status=none | cmp - /usr/bin/perl; }
      block=$(debugfs -R 'bmap perl 0' /dev/dmiod/data)
      dmsetup message DISK2 0 addbadblock $((2048 + block * 8)); dmsetup message DISK2 0 enable
      dmio scrub data
      dmsetup message DISK2 0 countbadblocks | grep ' 0 badblock'
      ${followStatus('Handle a bad sector')}`,
  },
  {
    name: 'replaces a failed disk as the status and the recipe say',
    script: `
      dmsetup wipe_table DISK2
      cp /usr/bin/dash /srv/data; sync /srv/data/dash
      ${followStatus('Replace a failed disk')}`,
  },
  {
    name: 'grows the mirror and its mounted filesystem',
    script: `
      dmsetup load DISK1 --table '0 163840 dust /dev/mapper/base1 2048 512'; dmsetup resume DISK1
      ${readCommands('tasks/recipes.md', 'Grow a mirror')}
      dmio wait data --in-sync
      dmio status --check
      read_file
      [ $(findmnt --bytes --noheadings --output SIZE /srv/data) -gt $((48 << 20)) ]
      dmio scrub data --dry-run`,
  },
];

const SET_UP = readCommands(
  'setup/one-host.md',
  'Create the mirror',
  'Create and mount the filesystem',
  'Take hourly snapshots',
  'Back up every night',
  'Get alerts',
);

const WAIT_FOR_MAIL = `until grep 'data is DEGRADED' /var/spool/sent; do sleep 0.2; done\n`;

describeSteps(
  'a server that follows the tutorial',
  () => new Guest('tutorial', { disks: 4 }),
  {
    orderly: true,
    steps: [
      {
        name: 'starts with two used 512e hard disks',
        script: `
          ${ALLOW_SMALL_XFS}
          install -m 666 /dev/null /var/spool/sent
          printf '#!/bin/sh\\ncat >> /var/spool/sent\\n' > /usr/sbin/sendmail; chmod +x /usr/sbin/sendmail
          ${CONNECT_DISKS}
          for disk in /dev/mapper/DISK[12]; do
            head -c 48M < <(yes) | dd of=$disk bs=1M iflag=fullblock status=none; mkfs.ext4 -q -E nodiscard $disk
          done
          udevadm settle; blockdev --setra 4096 /dev/mapper/DISK1
          describe() { lsblk --nodeps --noheadings --raw --output LOG-SEC,PHY-SEC,ROTA,RA $1; }
          [ "$(describe /dev/mapper/DISK1)" = '512 4096 1 2048' ]`,
      },
      {
        name: 'is set up with the documented commands, which need --force for used disks',
        script: SET_UP.replace(/dmio create .*/, 'refused 5 $&; $& --force'),
      },
      {
        name: "gives the mirror the disks' topology and stable links",
        script: `
          [ "$(describe /dev/disk/by-id/dmiod-name-data)" = '4096 4096 1 2048' ]
          [ /dev/disk/by-id/dmiod-uuid-$(lsblk -dno UUID /dev/mapper/DISK1) -ef /dev/dmiod/data ]
          grep -x 128 /sys/block/nbd100/queue/max_sectors_kb`,
      },
      {
        name: 'has mounted the backup disk and sent the test alert',
        script: `
          findmnt --types xfs /backup
          grep 'This is a test' /var/spool/sent
          cp /usr/bin/perl /srv/data`,
      },
    ],
  },
  {
    steps: [
      {
        name: 'passes the documented checks after a reboot, and mails an alert for a failed leg',
        script: `
          ${readCommands('setup/one-host.md', 'Check the result').replace('dmio leg re-add', `${WAIT_FOR_MAIL}$&`)}
          cmp /srv/data/perl /usr/bin/perl`,
      },
      {
        name: 'runs its timers, and takes an hourly snapshot',
        script: `
          for timer in snapshot@data backup@data scrub; do systemctl is-active dmiod-$timer.timer; done
          systemctl start dmiod-snapshot@data
          dmio snapshot ls | grep data@hourly-`,
      },
      {
        name: 'recovers a file in the rehearsal',
        script: `
          ${readCommands('setup/one-host.md', 'Rehearse a recovery')}
          grep important /srv/data/note
          ls /backup/data/*.img`,
      },
      {
        name: 'rolls the mounted filesystem back',
        script: `
          dmio snapshot create data@mon
          rm /srv/data/perl
          ${readCommands('tasks/snapshots.md', 'Roll back a mounted device')}
          cmp /srv/data/perl /usr/bin/perl
          systemctl is-enabled dmiod-attach@data`,
      },
      ...AGE_DISKS,
      {
        name: 'grows a mirror that holds LVM',
        script: `
          dmio create pv --mirror /root/a.img /root/b.img --size 32M; dmio attach pv
          vgcreate -q vg /dev/dmiod/pv; lvcreate -qy -n home -L 16M vg
          mkfs.ext4 -q /dev/vg/home; mkdir /srv/home
          dmio detach pv --unmount; dmio attach pv; mount /dev/vg/home /srv/home
          truncate -s 96M /root/a.img /root/b.img
          ${readCommands('tasks/recipes.md', 'Grow a mirror that holds LVM').replaceAll('data', 'pv')}
          [ $(findmnt --bytes --noheadings --output SIZE /srv/home) -gt $((64 << 20)) ]`,
      },
    ],
  },
);
