// Deletes 80% of a full filesystem, and gets the files back with docs/setup/one-host.md and the printed messages.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { ALLOW_SMALL_XFS, Guest } from './support/guest.ts';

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

let guest: Guest;
afterEach(() => guest.destroy());

it('gets all files back after a copy from a snapshot has filled the store, on ext4 and XFS', async () => {
  guest = new Guest('rescue', { legBytes: 64 * 2 ** 20 });
  const { code } = await guest.boot(
    `${ALLOW_SMALL_XFS}
    list_files() { find /srv/data -type f -exec cksum {} + | sort; }
    head -c 1M /dev/urandom > /run/photo
    dmio create data --mirror /dev/ubdb /dev/ubdc
    dmio attach data
    mkdir /srv/data
    echo '/dev/dmiod/data  /srv/data  auto  noauto  0  0' >> /etc/fstab
    ${fillAndDelete('mkfs.ext4 -q')}
    ${COPY_AND_FOLLOW_STATUS}
    ${CHECK}

    rm -r /srv/data/photos
    ${ROLL_BACK}
    ${CHECK}

    umount /srv/data; dmio snapshot remove data@before
    ${fillAndDelete('mkfs.xfs -qf')}
    ${COPY_AND_FOLLOW_STATUS}
    ${CHECK}`,
  );
  expect(code).toBe(0);
});

it('reports a first backup that fails under cron or a timer, but not a mistyped one', async () => {
  guest = new Guest('jobs', { legBytes: 64 * 2 ** 20 });
  const { code } = await guest.boot(
    `dmio create data --mirror /dev/ubdb /dev/ubdc
    dmio wait data --in-sync
    backup="$(command -v dmio) backup data /dev/null/data"
    fails $backup
    dmio status --check

    # Debian's cron runs its jobs in its own service.
    fails systemd-run --wait --unit cron $backup
    fails dmio status --check
    $backup --forget
    dmio status --check

    systemd-run --unit nightly --on-active 1 --timer-property AccuracySec=1 $backup
    until systemctl -q is-failed nightly; do sleep 0.2; done
    fails dmio status --check`,
  );
  expect(code).toBe(0);
});
