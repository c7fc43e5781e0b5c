// Deletes 80% of a full filesystem, and gets the files back with docs/setup/one-host.md and the printed messages.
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

describeSteps('a large deletion', () => new Guest('rescue', { legBytes: 64 * 2 ** 20 }), {
  steps: [
    {
      name: 'removes most files of a full ext4 filesystem after a snapshot',
      script: `
          ${ALLOW_SMALL_XFS}
          list_files() { find /srv/data -type f -exec cksum {} + | sort; }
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
  ],
});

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
