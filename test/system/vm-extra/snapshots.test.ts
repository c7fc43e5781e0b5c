// Tests snapshots under a real kernel, in two boots with a power cut between them. The commands that
// mount a snapshot are taken from docs/tasks/snapshots.md. The legs are files, so the power cut discards
// everything that the daemon has not flushed.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { Guest } from '../vm/support/guest.ts';
import { describeSteps, type Step } from '../vm/support/steps.ts';

const MANUAL = readFileSync(join(ROOT, 'docs/tasks/snapshots.md'), 'utf8');

/** Returns the first group of `pattern` in the manual. Throws if the manual does not match. */
function quoteManual(pattern: RegExp): string {
  const text = pattern.exec(MANUAL)?.[1];
  if (text === undefined)
    throw new Error(`docs/tasks/snapshots.md does not match ${String(pattern)}`);
  return text;
}

/** The manual's way to copy /home/alice/thesis from the snapshot data@mon. */
const RECOVER = quoteManual(/```\n(dmio snapshot mount [^`]*)```/);

/** Returns the manual's commands for another snapshot or an image, followed by a check of the copy. */
const recoverFrom = (source: string): string => `${RECOVER.replace('data@mon', source)} recovered`;

/**
 * Shell functions for both boots.
 *
 * - `create NAME SIZE [OPTION...]` creates and attaches a mirror of two files.
 * - `churn DIRECTORY` creates, syncs, renames and deletes files forever.
 * - `recovered` requires that a recipe has copied the thesis, and deletes the copy.
 * - `nothing_left` requires that no device of `dmio snapshot mount` exists, and no snapshot is attached.
 * - `only_link PATH` requires that PATH is the only link that udev has given to its device.
 */
const HELPERS = `set -E
create() { dmio create $1 --mirror /var/legs/$1-{a,b} --size "\${@:2}" > /dev/null; dmio attach $1; }
churn() {
  perl -MIO::Handle -e 'chdir shift or die; for ($n = 0; ; $n++) {
    open F, ">new" or die; print F chr($n % 256) x 20000; F->flush; F->sync or die; close F;
    rename "new", "file" . $n % 50 or die; select undef, undef, undef, 0.02 }' $1 || echo "FAILED: writer in $1"
}
recovered() { cmp /home/alice/thesis /usr/bin/bash; rm /home/alice/thesis; }
nothing_left() {
  { losetup --list; ls /run/dmiod_mount; dmsetup ls; dmio attached; } > /run/left
  fails grep -E 'loop|dmiod_mount|@|^[0-9a-f]{12}$' /run/left
}
only_link() { [ "/dev/$(udevadm info --query=symlink $1)" = $1 ]; }`;

/**
 * The volume group is in a partition, because the kernel can announce partitions before the daemon
 * has named the device. A wrapper around nbd-client forces that order. The live device is detached,
 * because a duplicate physical volume would keep LVM from activating the snapshot anyway.
 */
const LVM_STEPS: readonly Step[] = [
  {
    name: 'are attached without LVM activating their volume group',
    script: `
      mkdir -p /var/legs /srv/{data,xfs} /mnt/mon /home/alice; sync
      create lvm 16M --snapshot-space 16M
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
      dmio detach lvm@mon`,
  },
  {
    name: 'are mounted beside their live volume group, as are backups',
    script: `
      for lv in lv second; do lvchange -qay vg/$lv; mkfs.ext4 -q -L $lv /dev/vg/$lv; done
      mount /dev/vg/lv /srv/data; echo synced > /srv/data/note
      dmio backup lvm /var/backups/lvm; dmio snapshot create lvm@tue
      for source in lvm@tue /var/backups/lvm/*.img; do
        dmio snapshot mount $source /mnt/mon; udevadm settle
        grep -x synced /mnt/mon/vg-lv/note; [ -d /mnt/mon/vg-second/lost+found ]
        [ /dev/disk/by-label/lv -ef /dev/vg/lv ]; [ "$(vgs --noheadings -o name 2>&1 | xargs)" = vg ]
        dmio snapshot unmount /mnt/mon; nothing_left
      done
      umount /srv/data; vgchange -qan vg`,
  },
];

/** Ends with both filesystems busy, and with their theses deleted after the snapshots `mon`. */
const BUSY_STEPS: readonly Step[] = [
  {
    name: 'have busy ext4 and XFS filesystems as their origins',
    script: `
      create data 48M --snapshot-space 100M; mkfs.ext4 -q -L data /dev/dmiod/data
      # XFS writes its logged metadata in place every 30 s, after which the thesis would be found without a replay.
      modprobe xfs; echo 720000 > /proc/sys/fs/xfs/xfssyncd_centisecs
      create xfs 300M; mkfs.xfs -q -L xfs /dev/dmiod/xfs
      for name in data xfs; do
        mount /dev/dmiod/$name /srv/$name; mkdir -p /srv/$name/{busy,home/alice}
        churn /srv/$name/busy &
        until [ -e /srv/$name/busy/file9 ]; do sleep 0.1; done
      done`,
  },
  {
    name: 'are taken by the sandboxed service, which first syncs the filesystem',
    script: `
      systemctl enable --now dmiod-snapshot@data.timer; systemctl is-active dmiod-snapshot@data.timer
      # The sandbox hides /home, but the service must still sync a filesystem that is mounted there.
      mkdir /home/bob; mount --bind /srv/data /home/bob; echo unsynced > /home/bob/note
      systemctl start dmiod-snapshot@data.service
      journalctl --sync; journalctl -u dmiod-snapshot@data.service -o cat > /run/output
      grep -o 'data@hourly-[0-9A-Za-z:_.+-]*' /run/output | sed -n 1p > /root/hourly; fails grep warning /run/output`,
  },
  {
    name: 'are taken while the filesystems are busy',
    script: `
      for name in data xfs; do
        cp /usr/bin/bash /srv/$name/home/alice/thesis; sync /srv/$name/home/alice{/thesis,}
        dmio snapshot create $name@mon; rm /srv/$name/home/alice/thesis
      done`,
  },
  {
    name: 'leave the links by label and UUID to the live device',
    script: `
      dmio attach data@mon; udevadm trigger --settle /dev/dmiod/data@mon
      only_link /dev/dmiod/data@mon
      [ /dev/disk/by-label/data -ef /dev/dmiod/data ]
      [ /dev/disk/by-uuid/$(blkid -po value -s UUID /dev/dmiod/data) -ef /dev/dmiod/data ]`,
  },
  {
    name: 'are mounted beside the live filesystems, with their logs replayed',
    script: `
      ${recoverFrom('data@mon')}
      # An attachment that the mount has not made must stay.
      dmio detach data@mon
      # Without the replay of the log, the thesis is missing.
      mount -o ro,norecovery,nouuid "$(dmio attach xfs@mon)" /mnt/mon; [ ! -e /mnt/mon/home/alice/thesis ]
      dmio detach xfs@mon --unmount
      ${recoverFrom('xfs@mon')}
      nothing_left`,
  },
  {
    name: 'are taken right before a power cut',
    script: `
      sync; dmio snapshot create xfs@last`,
  },
];

const AFTER_POWER_CUT: readonly Step[] = [
  {
    name: 'survive the power cut',
    script: `
      dmio wait data --in-sync; dmio wait xfs --in-sync
      ${recoverFrom('data@mon')}
      dmio snapshot mount $(cat /root/hourly) /mnt/mon; grep -x unsynced /mnt/mon/note
      # At shutdown, this command must get rid of the overlay.
      dmio detach --all --unmount; nothing_left
      dmio snapshot ls | tee /run/list; grep '^xfs@last  *snapshot' /run/list`,
  },
  {
    name: 'roll back both filesystems, but not while they are mounted',
    script: `
      for name in data xfs; do
        mount "$(dmio attach $name)" /srv/$name; [ ! -e /srv/$name/home/alice/thesis ]
        refused 5 dmio snapshot rollback $name@mon
        dmio detach $name --unmount; dmio snapshot rollback $name@mon
        mount "$(dmio attach $name)" /srv/$name; cmp /srv/$name/home/alice/thesis /usr/bin/bash; umount /srv/$name
      done
      e2fsck -fn /dev/dmiod/data; xfs_repair -n /dev/dmiod/xfs
      in_sync`,
  },
];

function expectNoErrors(console: string): void {
  expect(console).not.toMatch(/FAILED|I\/O error/);
}

describeSteps(
  'snapshots',
  () => new Guest('snapshots'),
  {
    helpers: HELPERS,
    steps: [...LVM_STEPS, ...BUSY_STEPS],
    cutsPower: true,
    check: expectNoErrors,
  },
  { helpers: HELPERS, steps: AFTER_POWER_CUT, check: expectNoErrors },
);
