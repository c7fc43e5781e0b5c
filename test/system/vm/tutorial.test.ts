// Follows docs/tutorial.md in a guest, and then two tasks that need a real kernel: rolling back the
// mounted filesystem, and growing a mirror that holds LVM. /dev/ubdb and /dev/ubdc are the legs, and
// /dev/ubdd is the backup disk.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { Guest } from './support/guest.ts';

/** Returns the commands in the given sections of a page in docs/, adapted to the guest's disks. */
function readCommands(page: string, ...titles: string[]): string {
  const text = readFileSync(join(ROOT, 'docs', page), 'utf8');
  return titles
    .map((title) => sectionToScript(text, title))
    .join('')
    .replaceAll('/dev/disk/by-id/DISK1', '/dev/ubdb')
    .replaceAll('/dev/disk/by-id/DISK2', '/dev/ubdc')
    .replace('200G', '24M');
}

let guest: Guest;
afterEach(() => guest.destroy());

it('sets up a server as the tutorial says, rolls its filesystem back, and grows LVM', async () => {
  guest = new Guest('tutorial', { disks: 3 });
  const setUp = readCommands(
    'tutorial.md',
    'Create the mirror',
    'Create and mount the filesystem',
    'Take hourly snapshots',
    'Back up every night',
    'Get alerts',
  );
  const first = await guest.boot(
    `mkfs.ext4 -q /dev/ubdd; mkdir /backup; echo '/dev/ubdd /backup ext4 defaults 0 2' >> /etc/fstab
    install -m 666 /dev/null /var/spool/sent
    printf '#!/bin/sh\\ncat >> /var/spool/sent\\n' > /usr/sbin/sendmail; chmod +x /usr/sbin/sendmail
    ${setUp}
    grep 'This is a test' /var/spool/sent
    cp /usr/bin/perl /srv/data`,
    { orderly: true },
  );
  expect(first.code).toBe(0);

  const waitForMail = `until grep 'data is DEGRADED' /var/spool/sent; do sleep 0.2; done\n`;
  const second = await guest.boot(
    `${readCommands('tutorial.md', 'Check the result').replace('dmio leg re-add', `${waitForMail}$&`)}
    cmp /srv/data/perl /usr/bin/perl
    for timer in snapshot@data backup@data scrub; do systemctl is-active dmiod-$timer.timer; done
    systemctl start dmiod-snapshot@data
    dmio snapshot ls | grep data@hourly-
    ${readCommands('tutorial.md', 'Rehearse a recovery')}
    grep important /srv/data/note
    ls /backup/data/*.img

    dmio snapshot create data@mon
    rm /srv/data/perl
    ${readCommands('snapshots.md', 'Roll back a mounted device')}
    cmp /srv/data/perl /usr/bin/perl
    systemctl is-enabled dmiod-attach@data

    dmio create pv --mirror /root/a.img /root/b.img --size 32M; dmio attach pv
    vgcreate -q vg /dev/dmiod/pv; lvcreate -qy -n home -L 16M vg
    mkfs.ext4 -q /dev/vg/home; mkdir /srv/home; mount /dev/vg/home /srv/home
    truncate -s 96M /root/a.img /root/b.img
    ${readCommands('recipes.md', 'Grow a mirror that holds LVM').replaceAll('data', 'pv')}
    [ $(findmnt --bytes --noheadings --output SIZE /srv/home) -gt $((64 << 20)) ]`,
  );
  expect(second.code).toBe(0);
});
