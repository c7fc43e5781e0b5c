// Tests snapshots under a real kernel, in two boots with a power cut between them. The commands that
// mount a snapshot are taken from docs/snapshots.md. The legs are files, so the power cut discards
// everything that the daemon has not flushed.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../support/root.ts';
import { Guest } from './support/guest.ts';

const MANUAL = readFileSync(join(ROOT, 'docs/snapshots.md'), 'utf8');

/** Returns the first group of `pattern` in the manual. Throws if the manual does not match. */
function quoteManual(pattern: RegExp): string {
  const text = pattern.exec(MANUAL)?.[1];
  if (text === undefined) throw new Error(`docs/snapshots.md does not match ${String(pattern)}`);
  return text;
}

/** The manual's two ways to copy /home/alice/thesis from the ext4 snapshot data@mon. */
const WITHOUT_REPLAY = quoteManual(/```\n(mount -o [^`]*)```/);
const WITH_REPLAY = quoteManual(/```\n(snapshot=[^`]*)```/);

/** Adapts one of the manual's recipes to the XFS snapshot xfs@mon, with the given mount options. */
function adaptToXfs(recipe: string, mountOptions: string): string {
  return recipe.replaceAll('data@', 'xfs@').replace(/^mount (-o \S+ )?/m, `mount ${mountOptions} `);
}

/** Makes the recipe with the overlay run `command` after it has unmounted the overlay. */
function addCheck(recipe: string, command: string): string {
  return recipe.replace(/^umount .*$/m, `$&\n${command} /dev/mapper/mon`);
}

/**
 * Shell functions for both boots.
 *
 * - `create NAME SIZE [OPTION...]` creates and attaches a mirror of two files.
 * - `churn DIRECTORY` creates, syncs, renames and deletes files forever.
 * - `recovered` requires that a recipe has copied the thesis, and deletes the copy.
 * - `only_link PATH` requires that PATH is the only link that udev has given to its device.
 */
const HELPERS = `set -E
step() { echo "$* at $SECONDS s"; }
create() { dmio create $1 --mirror /var/legs/$1-{a,b} --size "\${@:2}" > /dev/null; dmio attach $1; }
churn() {
  perl -MIO::Handle -e 'chdir shift or die; for ($n = 0; ; $n++) {
    open F, ">new" or die; print F chr($n % 256) x 20000; F->flush; F->sync or die; close F;
    rename "new", "file" . $n % 50 or die; select undef, undef, undef, 0.02 }' $1 || echo "FAILED: writer in $1"
}
recovered() { cmp /home/alice/thesis /usr/bin/bash; rm /home/alice/thesis; }
only_link() { [ "/dev/$(udevadm info --query=symlink $1)" = $1 ]; }`;

/**
 * The volume group is in a partition, because the kernel can announce partitions before the daemon
 * has named the device. A wrapper around nbd-client forces that order. The live device is detached,
 * because a duplicate physical volume would keep LVM from activating the snapshot anyway.
 */
const LVM_SCRIPT = `
  step LVM
  create lvm 16M
  printf 'label: gpt\\n,\\n' | sfdisk -q /dev/dmiod/lvm; udevadm settle
  vgcreate -q vg /dev/dmiod/lvm-part1; lvcreate -qy -an -Zn -n lv -L 4M vg; udevadm settle
  dmio snapshot create lvm@mon
  vgchange -qan vg; dmio detach lvm
  mv /usr/sbin/nbd-client{,.real}
  printf '#!/bin/sh\\n$0.real "$@" && udevadm settle\\n' | install /dev/stdin /usr/sbin/nbd-client
  dmio attach lvm@mon; udevadm settle; mv /usr/sbin/nbd-client{.real,}
  only_link /dev/dmiod/lvm@mon; only_link /dev/dmiod/lvm@mon-part1
  [ -z "$(find /run/lvm -path '*_online/*')" ]; [ ! -e /dev/vg ]
  dmio attach lvm
  ${quoteManual(/`(dmio doctor .*?)`/)} | grep '^ok *LVM'
  lvcreate -qy -an -Zn -n second -L 4M vg
  dmio detach lvm@mon`;

/** Ends with both filesystems busy, and with their theses deleted after the snapshots `mon`. */
const FIRST_BOOT = `${HELPERS}
  mkdir -p /var/legs /srv/{data,xfs} /mnt/mon /home/alice; sync
  ${LVM_SCRIPT}
  step mkfs
  create data 48M --snapshot-space 100M; mkfs.ext4 -q -L data /dev/dmiod/data
  create xfs 300M; mkfs.xfs -q -L xfs /dev/dmiod/xfs
  for name in data xfs; do
    mount /dev/dmiod/$name /srv/$name; mkdir -p /srv/$name/{busy,home/alice}
    cp /usr/bin/bash /srv/$name/home/alice/thesis
    # Write the log back, because the mount without replay does not see what is only in the log.
    fsfreeze --freeze /srv/$name; fsfreeze --unfreeze /srv/$name
    churn /srv/$name/busy &
    until [ -e /srv/$name/busy/file9 ]; do sleep 0.1; done
  done

  step timer
  systemctl enable --now dmiod-snapshot@data.timer; systemctl is-active dmiod-snapshot@data.timer
  # The sandbox hides /home, but the service must still sync a filesystem that is mounted there.
  mkdir /home/bob; mount --bind /srv/data /home/bob; echo unsynced > /home/bob/note
  systemctl start dmiod-snapshot@data.service
  journalctl --sync; journalctl -u dmiod-snapshot@data.service -o cat > /run/output
  grep -o 'data@hourly-[0-9A-Za-z:_.+-]*' /run/output | sed -n 1p > /root/hourly; fails grep warning /run/output

  step snapshots
  for name in data xfs; do
    dmio snapshot create $name@mon; rm /srv/$name/home/alice/thesis
  done

  step links
  dmio attach data@mon; udevadm trigger --settle /dev/dmiod/data@mon
  only_link /dev/dmiod/data@mon
  [ /dev/disk/by-label/data -ef /dev/dmiod/data ]
  [ /dev/disk/by-uuid/$(blkid -po value -s UUID /dev/dmiod/data) -ef /dev/dmiod/data ]

  step mount beside the live filesystems
  ${WITHOUT_REPLAY} recovered
  ${adaptToXfs(WITHOUT_REPLAY, quoteManual(/For XFS, use `(.*?)`/))} recovered
  ${addCheck(adaptToXfs(WITH_REPLAY, quoteManual(/the overlay with `(.*?)`/)), 'xfs_repair -n')} recovered

  # The power fails right after this snapshot.
  sync; dmio snapshot create xfs@last
  step READY; wait`;

const SECOND_BOOT = `${HELPERS}
  step after the power cut
  dmio wait data --in-sync; dmio wait xfs --in-sync
  ${addCheck(WITH_REPLAY, 'e2fsck -fn')} recovered
  ${WITH_REPLAY.replaceAll('data@mon', '$(cat /root/hourly)').replace(/^cp .*/m, 'grep -x unsynced /mnt/mon/note')}
  dmio snapshot ls | tee /run/list; grep '^xfs@last  *snapshot' /run/list

  step rollback
  for name in data xfs; do
    mount "$(dmio attach $name)" /srv/$name; [ ! -e /srv/$name/home/alice/thesis ]
    refused 5 dmio snapshot rollback $name@mon
    dmio detach $name --unmount; dmio snapshot rollback $name@mon
    mount "$(dmio attach $name)" /srv/$name; cmp /srv/$name/home/alice/thesis /usr/bin/bash; umount /srv/$name
  done
  e2fsck -fn /dev/dmiod/data; xfs_repair -n /dev/dmiod/xfs
  dmio status --check; step done`;

let guest: Guest;
afterEach(() => guest.destroy());

it('mounts snapshots of busy filesystems, keeps them across a power cut, and rolls back', async () => {
  guest = new Guest('snapshots');
  const first = guest.start(FIRST_BOOT);
  await first.waitForConsole(/READY|FAILED/);
  await first.cutPower();
  expect(first.console).not.toMatch(/FAILED|I\/O error/);

  const second = await guest.boot(SECOND_BOOT);
  expect(second.console).not.toMatch(/FAILED|I\/O error/);
  expect(second.code).toBe(0);
});
