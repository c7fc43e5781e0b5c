// Deletes 80% of a full filesystem, or rewrites all its files, and gets the files back with
// docs/setup/one-host.md and the printed messages.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { ALLOW_SMALL_XFS, Guest } from './support/guest.ts';
import { describeSteps } from './support/steps.ts';

const PAGE = readFileSync(join(ROOT, 'docs/setup/one-host.md'), 'utf8');
const ROLL_BACK = sectionToScript(PAGE, 'Undo a large deletion').replace('SNAPSHOT', 'before');

/** Fills a new filesystem with files of 1 MiB, of which every fifth is outside the directory that is then deleted. */
const fillAndDelete = (mkfs: string): string => `
    ${mkfs} /dev/dmiod/data
    mount /srv/data
    mkdir /srv/data/photos /srv/data/other
    for ((i = 0; ; i++)); do
      ((i % 5)) && file=/srv/data/photos/$i || file=/srv/data/other/$i
      cp /run/photo $file || { rm -f $file; break; }
    done
    list_files > /run/expected
    [ $(grep -c photos/ /run/expected) -ge 25 ]
    dmio snapshot create data@before
    rm -r /srv/data/photos; sync`;

/** The copy cannot fit. The timer then takes a snapshot, for which a rollback would need space. */
const COPY_AND_FOLLOW_STATUS = `
    dmio snapshot mount data@before /mnt/old | tee /run/said
    grep 'MiB can be written' /run/said
    fails sh -c 'cp -a /mnt/old/photos /srv/data/ 2> /dev/null && sync --file-system /srv/data'
    dmio snapshot create data --label hourly
    dmio status | tee /run/said
    sh -c "$(grep -m 1 '^ *dmio ' /run/said)"
    mount /srv/data
    dmio snapshot unmount /mnt/old`;

const CHECK = `list_files | diff /run/expected -; dmio status --check`;

const HELPERS = `${ALLOW_SMALL_XFS}
    list_files() { find \${1:-/srv/data} -type f -exec cksum {} + | sort; }`;

/** Rewrites all files of a new mirror `name` in place, which takes more than its snapshot store has. */
const rewriteUnderHold = (name: string, mkfs: string): string => `
    dmio create ${name} --mirror /var/legs/${name}-{a,b} --size 40M --snapshot-space 4M
    dmio attach ${name} --persistent
    ${mkfs} /dev/dmiod/${name}
    echo '/dev/dmiod/${name}  /srv/${name}  auto  noauto  0  0' >> /etc/fstab
    mount --mkdir /srv/${name}
    for i in {1..8}; do cp /run/photo /srv/${name}/$i; done
    list_files /srv/${name} > /root/expected-${name}
    dmio snapshot create ${name}@before; dmio snapshot hold ${name}@before
    dmesg --clear
    for file in /srv/${name}/*; do
      tr a-z b-za < /run/photo | dd of=$file conv=notrunc,fsync bs=1M status=none || break
    done
    # The nbd driver logs the server's ENOSPC, and passes it on as EIO.
    dmesg | grep -m 1 'returned error (28)'`;

const followStatusAfterReboot = (name: string): string => `
    systemctl start dmiod-attach@${name}
    dmio status ${name} | tee /run/said
    sh -c "$(grep -m 1 '^ *dmio ' /run/said)"
    mount /srv/${name}
    list_files /srv/${name} | diff /root/expected-${name} -
    dmio status ${name} --check`;

describeSteps(
  'a large deletion or rewrite',
  () => new Guest('rescue', { legBytes: 64 * 2 ** 20 }),
  {
    helpers: HELPERS,
    steps: [
      {
        name: 'removes most files of a full ext4 filesystem after a snapshot',
        script: `
          head -c 1M /dev/urandom > /run/photo
          dmio create data --mirror /dev/ubdb /dev/ubdc
          dmio attach data
          mkdir /srv/data
          echo '/dev/dmiod/data  /srv/data  auto  noauto  0  0' >> /etc/fstab
          ${fillAndDelete('mkfs.ext4 -q')}`,
      },
      {
        name: 'is undone on ext4 after a copy from the snapshot has filled the store',
        script: `
          ${COPY_AND_FOLLOW_STATUS}
          ${CHECK}`,
      },
      {
        name: 'is undone by the documented rollback',
        script: `
          rm -r /srv/data/photos
          ${ROLL_BACK}
          ${CHECK}`,
      },
      {
        name: 'is undone on XFS after a copy from the snapshot has filled the store',
        script: `
          umount /srv/data; dmio snapshot remove data@before
          ${fillAndDelete('mkfs.xfs -qf')}
          ${COPY_AND_FOLLOW_STATUS}
          ${CHECK}`,
      },
      {
        name: 'runs out of space on ext4 under a held snapshot',
        script: `mkdir -p /var/legs; ${rewriteUnderHold('ext4', 'mkfs.ext4 -q')}`,
      },
      {
        name: 'runs out of space on XFS under a held snapshot',
        script: rewriteUnderHold('xfs', 'mkfs.xfs -q'),
      },
      {
        name: 'drops a scheduled snapshot only after it is detached',
        script: `
          dmio create raw --mirror /var/legs/raw-{a,b} --size 8M --snapshot-space 4M
          dmio attach raw
          rewrite() { dd if=/dev/urandom of=/dev/dmiod/raw bs=1M count=8 oflag=direct status=none; }
          rewrite; cksum < /dev/dmiod/raw > /run/expected
          dmio snapshot create raw@mon --label daily --keep 7
          dmio attach raw@mon
          fails rewrite
          cksum < /dev/dmiod/raw@mon | diff /run/expected -
          dmio detach raw@mon
          rewrite
          dmio detach raw; dmio remove raw --delete-legs`,
      },
    ],
  },
  {
    helpers: HELPERS,
    steps: [
      { name: 'is undone on ext4 after a reboot', script: followStatusAfterReboot('ext4') },
      { name: 'is undone on XFS after a reboot', script: followStatusAfterReboot('xfs') },
    ],
  },
);

describeSteps('a first backup that fails', () => new Guest('jobs', { legBytes: 64 * 2 ** 20 }), {
  steps: [
    {
      name: 'is not reported if it was mistyped in a shell',
      script: `
          dmio create data --mirror /dev/ubdb /dev/ubdc
          dmio wait data --in-sync
          backup="$(command -v dmio) backup data /dev/null/data"
          fails $backup
          dmio status --check`,
    },
    {
      name: 'is reported under cron, until it is forgotten',
      script: `
          # Debian's cron runs its jobs in its own service.
          fails systemd-run --wait --unit cron $backup
          fails dmio status --check
          $backup --forget
          dmio status --check`,
    },
    {
      name: 'is reported under a timer',
      script: `
          systemd-run --unit nightly --on-active 1 --timer-property AccuracySec=1 $backup
          until systemctl -q is-failed nightly; do sleep 0.2; done
          fails dmio status --check`,
    },
  ],
});
