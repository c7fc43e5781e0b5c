// Tests `systemctl soft-reboot`, which restarts user space but keeps the kernel, /run and the state of all units.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { Guest } from './support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

const ONE_HOST = readFileSync(join(ROOT, 'docs/setup/one-host.md'), 'utf8');

/**
 * Mounts the mirror `data` from /etc/fstab. The mirror `late` has a leg that is absent whenever the daemon starts, and
 * returns only once the daemon waits for it. Emergency mode powers the guest off, instead of asking for a password.
 */
const SETUP = `
  dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean
  ${sectionToScript(ONE_HOST, 'Create and mount the filesystem')}
  mkdir /srv/late
  dmio create late --mirror /srv/a.img /srv/late/b.img --size 8M
  cd /etc/systemd/system
  printf '%s\\n' '[Service]' 'ExecStartPre=+mv /srv/late /srv/absent' \\
    "ExecStartPost=+sh -c 'until journalctl -I -u dmiod | grep waiting.for./srv/late; do sleep 0.2; done'" \\
    'ExecStartPost=+mv /srv/absent /srv/late' > dmiod.service.d/late.conf
  mkdir emergency.service.d
  printf '[Service]\\nExecStartPre=systemctl poweroff -ff\\n' > emergency.service.d/off.conf
  systemctl daemon-reload`;

/** Leaves a file in the page cache, and a service that writes to the filesystem while it stops. */
const WRITE = `
  cp /usr/bin/perl /srv/data/$boots
  systemd-run --quiet --remain-after-exit -p ExecStop="sh -c 'sleep 3; cp /usr/bin/bash /srv/data/last-$boots'" true
  systemctl show -P MainPID dmiod > /run/daemon`;

const CHECK = `
  cmp /usr/bin/perl /srv/data/$((boots - 1))
  cmp /usr/bin/bash /srv/data/last-$((boots - 1))
  [ ! -e /proc/$(cat /run/daemon) ]
  dmio wait late --started
  dmio status data --check; in_sync late
  systemctl is-active dmiod-scrub.timer dmiod-attach@data
  [ -z "$(systemctl list-units --failed --no-legend 'dmiod*')" ]`;

it('mounts the filesystem again with a new daemon, and waits for late legs, at each soft reboot', async () => {
  guest = new Guest('soft-reboot');
  const { code } = await guest.boot(`
    boots=$(systemctl show -P SoftRebootsCount)
    if [ $boots = 0 ]; then ${SETUP}
    else ${CHECK}
    fi
    if [ $boots -lt 2 ]; then ${WRITE}
      systemctl --no-block soft-reboot
      sleep infinity
    fi
    systemctl stop dmiod-attach@data
    fails mountpoint /srv/data
    e2fsck -fn '/dev/ubdb?offset=1048576'
    dmesg > /run/dmesg; fails grep -E 'I/O error|EXT4-fs .nbd.*recover' /run/dmesg`);
  expect(code).toBe(0);
});
