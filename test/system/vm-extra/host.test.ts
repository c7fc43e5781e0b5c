// Tests that a mirror of disks behaves like an md array on a host with udev, LVM, cryptsetup and
// mdadm: the host leaves the legs alone, and uses the attached mirror like any disk.
//
// The scenarios share one guest and its two boots, because booting is slow. To add a scenario, add
// an entry to SCENARIOS. Each scenario has two disks of its own, $A and $B, and uses its name,
// $NAME, for its mirror.
import { execFileSync } from 'node:child_process';
import { readFileSync, renameSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { Guest } from '../vm/support/guest.ts';
import { describeSteps, type Step } from '../vm/support/steps.ts';

interface Scenario {
  /** Runs in the first boot. */
  readonly setUp: Step;
  /** Runs after `setUp`, after a restart of the daemon, and after the reboot. */
  readonly check: Step;
  /** Runs in the first boot, after the daemon's restart. */
  readonly beforeReboot?: Step;
  /** Runs on the host between the boots, with $A and $B set to the disks' backing files. */
  readonly whileOff?: string;
  /** Runs at the start of the second boot. */
  readonly afterReboot?: Step;
  /** Runs at the end of the second boot. */
  readonly finish?: Step;
}

/**
 * Shell functions for the scenarios.
 *
 * - `create` creates the mirror $NAME. $A stays plain, and $B gets a label.
 * - `settle` requires udev's queue to drain, even after new events for all disks.
 * - `add_mount SOURCE` adds an ordinary fstab line for /srv/$NAME, and mounts it.
 * - `store` writes a file to /srv/$NAME, and `verify` reads it back from the mirror.
 * - `hidden LEG` requires that udev takes LEG for a RAID member, and that nothing uses it.
 * - `has_event KIND` requires that the mirror has had such an event.
 */
const HELPERS = `
create() {
  dmio create $NAME --mirror $A $B --from $A > /dev/null; dmio wait $NAME --in-sync
  fails is_labeled $A; is_labeled $B
}
settle() { udevadm trigger --subsystem-match=block; udevadm settle --timeout=60; }
property() { udevadm info --query=property --value --property=$2 $1; }
add_mount() { mkdir /srv/$NAME; echo "$1 /srv/$NAME ext4 defaults 0 2" >> /etc/fstab; mount /srv/$NAME; }
store() { cp /usr/bin/bash /srv/$NAME/file; sync -f /srv/$NAME; }
verify() {
  lsblk --inverse --raw --output=NAME $(findmnt -no SOURCE /srv/$NAME) | grep -x $(basename $(realpath /dev/dmiod/$NAME))
  dd if=/srv/$NAME/file iflag=direct bs=1M status=none | cmp - /usr/bin/bash
}
hidden() {
  [ "$(property $1 ID_FS_TYPE)" = dmiod_member ]
  [ "$(lsblk --noheadings $1 | wc -l)" = 1 ]
  fails grep -E 'by-(uuid|label)' <(udevadm info --query=symlink $1)
}
has_event() { dmio events $NAME --json > /run/events; grep -o "\\"kind\\":\\"$1\\"" /run/events; }`;

/** The commands of "Convert a disk" in docs/tasks/migration.md, for the disks and name of a scenario. */
const CONVERSION_RECIPE = readFileSync(join(ROOT, 'docs/tasks/migration.md'), 'utf8')
  .split('## Convert a disk')[1]
  ?.split('```')[1]
  ?.replaceAll('/dev/sdb', '$A')
  .replaceAll('/dev/sdc', '$B')
  .replaceAll('data', '$NAME');

const SCENARIOS: Readonly<Record<string, Scenario>> = {
  // The mirror holds a virtual machine's disk, with LVM in one partition and md in another. The host
  // must activate neither.
  vm: {
    setUp: {
      name: 'holds the disk of a virtual machine, with LVM and md in it',
      script: `
        truncate -s 32M /root/vm.img
        printf ',20M,8e\\n,,fd\\n' | sfdisk -q /root/vm.img
        loop=$(losetup --find --partscan --show /root/vm.img)
        vgcreate -q guest \${loop}p1; lvcreate -qy -n root -L 8M guest
        mdadm -q --create /dev/md0 --run --level=1 --raid-devices=2 \${loop}p2 missing
        udevadm settle; mdadm -q --stop /dev/md0; vgchange -qan guest; losetup -d $loop
        create
        nbdcopy /root/vm.img "nbd+unix:///vm?socket=/run/dmiod/nbd.sock"`,
    },
    check: {
      name: 'keeps the host from activating the LVM and md in its legs',
      script: `
        hidden $A; hidden $B
        [ ! -e /dev/guest ]; fails grep -s '^md' /proc/mdstat
        nbdcopy "nbd+unix:///vm?socket=/run/dmiod/nbd.sock" /run/copy; cmp -n 32M /run/copy /root/vm.img; rm /run/copy`,
    },
    finish: {
      name: 'keeps a removed leg hidden until its superblock is erased, and hides an added leg at once',
      script: `
        # A removed leg stays hidden until its superblock is erased.
        dmio leg remove vm $A; settle; hidden $A; [ ! -e /dev/guest ]
        dmio zero-superblock $A; udevadm settle
        [ -z "$(property $A DMIOD_LEG_UUID)" ]
        lsblk --noheadings --raw --output=TYPE $A | grep -x part
        until [ -e /dev/guest/root ]; do sleep 0.2; done; udevadm settle
        vgchange -qan guest; mdadm -q --stop --scan
        # An added leg is hidden at once.
        dmio leg add vm $A --force; hidden $A`,
    },
  },
  lvm: {
    setUp: {
      name: 'becomes a physical volume, with the filter that doctor suggests',
      script: `
        create; dmio attach lvm --persistent
        vgcreate -q vg /dev/dmiod/lvm
        refused 1 dmio doctor --check > /run/doctor
        grep "^BAD *LVM .*: $A " /run/doctor
        eval "$(sed -n 's/^BAD *LVM .* -> run: //p' /run/doctor)"
        dmio doctor --check | grep '^ok *LVM'
        lvcreate -qy -n lv -L 16M vg; mkfs.ext4 -q /dev/vg/lv
        add_mount /dev/vg/lv; store`,
    },
    // The boot must not depend on the filter, so the guest reboots without it.
    beforeReboot: {
      name: 'loses the LVM filter',
      script: `sed -i '/^devices.global_filter/d' /etc/lvm/lvmlocal.conf`,
    },
    check: {
      name: 'hides its legs, and serves the logical volume',
      script: 'hidden $A; hidden $B; verify',
    },
  },
  luks: {
    setUp: {
      name: 'holds a LUKS volume from /etc/crypttab',
      script: `
        create; dmio attach luks --persistent
        head -c 32 /dev/urandom > /root/key
        cryptsetup -q luksFormat --type luks1 --pbkdf-force-iterations 1000 /dev/dmiod/luks /root/key
        echo "secret UUID=$(cryptsetup luksUUID /dev/dmiod/luks) /root/key luks" >> /etc/crypttab
        cryptsetup open --key-file /root/key /dev/dmiod/luks secret; mkfs.ext4 -q /dev/mapper/secret
        add_mount /dev/mapper/secret; store`,
    },
    check: {
      name: 'hides its legs, and serves the LUKS volume',
      script: 'hidden $A; hidden $B; verify',
    },
  },
  // A service without any special dependency must find the filesystem mounted, from its start until
  // it has stopped.
  parts: {
    setUp: {
      name: 'holds partitions, and a filesystem that a service uses',
      script: `
        create; dmio attach parts --persistent
        printf 'label: gpt\\n,8M\\n,\\n' | sfdisk -q /dev/dmiod/parts; udevadm settle
        mkfs.ext4 -q -L files /dev/dmiod/parts-part2; udevadm settle
        add_mount UUID=$(blkid -po value -s UUID /dev/dmiod/parts-part2); store
        printf '%s\\n' '[Service]' Type=oneshot RemainAfterExit=yes 'ExecStart=cp /srv/parts/file /run/seen' \\
          'ExecStop=sh -c "sleep 3; touch /srv/parts/stopped"' '[Install]' WantedBy=multi-user.target > /etc/systemd/system/app.service
        systemctl -q enable --now app`,
    },
    check: {
      name: 'hides its legs, and is mounted before the service starts',
      script: `
        hidden $A; hidden $B; verify; cmp /run/seen /usr/bin/bash
        [ /dev/disk/by-label/files -ef /dev/dmiod/parts-part2 ]`,
    },
    finish: {
      name: 'was mounted until the service had stopped, and removes its links at a detach',
      script: `
        [ -e /srv/parts/stopped ]
        refused 5 dmio detach parts --persistent; systemctl is-enabled dmiod-attach@parts
        dmio detach parts --persistent --unmount
        fails systemctl is-enabled dmiod-attach@parts
        for path in /dev/dmiod/parts /dev/dmiod/parts-part2 /dev/disk/by-label/files; do [ ! -L $path ]; done`,
    },
  },
  // The plain disk is mounted when the daemon starts, and is modified while the guest is off. During
  // the same start, a process that the daemon cannot identify holds a leg of the mirror "vm".
  alone: {
    setUp: {
      name: 'holds a filesystem that is not mounted',
      script: `
        create; dmio attach alone; mkfs.ext4 -q /dev/dmiod/alone; dmio detach alone`,
    },
    beforeReboot: {
      name: 'starts without a leg that is in use, and re-adds it afterward',
      script: `
        systemctl stop dmiod.socket dmiod; mount -t ext4 -o ro,noload $A /mnt
        udevadm settle --timeout=60
        coproc perl -e 'use Fcntl; sysopen(F, "/dev/ubdc", O_RDONLY | O_EXCL) or die $!; $| = 1; print "held\\n"; <STDIN>'
        holder=$COPROC_PID; read -ru \${COPROC[0]}
        systemctl start dmiod; await_devices
        refused 10 dmio status vm --check; kill $holder; wait $holder || true
        dmio leg re-add vm /dev/ubdc || true; dmio wait vm --in-sync
        refused 10 dmio status alone --check
        dmio status -v alone | tr -s ' \\n' ' ' | grep -o "$A is in use (mounted on /mnt)"
        umount /mnt; dmio wait alone --in-sync
        until grep -s alone /var/lib/dmiod-monitor/devices; do sleep 0.2; done`,
    },
    whileOff: `debugfs -w -R 'mkdir stray' $A`,
    afterReboot: {
      name: 'reports a leg that was modified while the host was off',
      script: `
        await_devices; refused 10 dmio status alone --check; has_event leg-modified
        until grep "leg $A was modified" <(journalctl -b -u dmiod-monitor -o cat); do sleep 1; done
        debugfs -R ls $A | grep stray
        dmio leg re-add alone $A; dmio wait alone --in-sync`,
    },
    check: {
      name: 'hides its legs',
      script: 'hidden $A; hidden $B',
    },
    finish: {
      name: 'has discarded the outside modification',
      script: `
        dmio scrub alone --dry-run
        dmio attach alone --read-only; mount -o ro /dev/dmiod/alone /mnt; [ ! -e /mnt/stray ]; umount /mnt`,
    },
  },
  // A disk that ext4 fills becomes a mirror in place. Both disks are enlarged while the guest is off, by
  // more than a search for the superblock would read. udev then recognizes only the labeled one.
  old: {
    setUp: {
      name: 'is converted from an ext4 disk as the manual says',
      script: `
        mkfs.ext4 -q $A; udevadm settle; add_mount UUID=$(blkid -po value -s UUID $A); store
        ${CONVERSION_RECIPE ?? 'false'}
        sed -i 's|^UUID=.* /srv/old|/dev/dmiod/old /srv/old|' /etc/fstab
        dmio wait old --in-sync`,
    },
    whileOff: 'truncate -s 400M $A $B',
    afterReboot: {
      name: 'finds its enlarged disks, and grows',
      script: `
        hidden $B; [ $(property $A ID_FS_TYPE) = ext4 ]
        cp -a $B /run/initrd/dev
        chroot /run/initrd /usr/lib/dmiod/dmiod-probe $B $(blockdev --getsz $B) | grep DMIOD_LEG_UUID
        in_sync old; dmio resize old; dmio wait old --in-sync`,
    },
    check: {
      name: 'hides its legs, and serves the converted filesystem',
      script: 'hidden $A; hidden $B; verify',
    },
    finish: {
      name: 'is found by a scan, and gives its disks back for other uses',
      script: `
        fails has_event leg-modified
        # A scan finds the legs.
        dmio detach old --unmount --persistent; dmio remove old --force
        dmio assemble --scan; in_sync old; dmio remove old --force
        # Without its superblock the disk is mounted directly again.
        dmio zero-superblock $A; udevadm settle; mount UUID=$(property $A ID_FS_UUID) /srv/old
        cmp /srv/old/file /usr/bin/bash
        # A physical volume fits after the suggested command.
        dmio zero-superblock $B; wipefs -qa $B
        truncate -s 32M /root/pv.img; pv=$(losetup --find --show /root/pv.img)
        vgcreate -q moved $pv
        refused 5 dmio create pv --mirror $B $pv --from $pv --force 2> /run/said
        eval "$(sed -n 's/^ *pvresize/pvresize --yes/p' /run/said)"
        dmio create pv --mirror $B $pv --from $pv --force`,
    },
  },
  // The legs are a file on a filesystem that is itself mounted from /etc/fstab, and the last
  // partition of $B. That disk ends with the leg's superblock, but is not a leg.
  mixed: {
    setUp: {
      name: 'has a file and a partition as its legs',
      script: `
        mkfs.ext4 -q $A; NAME=store add_mount $A
        printf ',24M\\n,\\n' | sfdisk -q $B; udevadm settle; truncate -s 15M /srv/store/leg
        dmio create mixed --mirror /srv/store/leg \${B}2 --assume-clean
        dmio attach mixed --persistent; mkfs.ext4 -q /dev/dmiod/mixed
        add_mount /dev/dmiod/mixed; store`,
    },
    check: {
      name: 'keeps both legs, and hides only the partition',
      script: `
        verify; fails has_event leg-failed
        hidden \${B}2; [ -b \${B}1 ]; [ -z "$(property $B ID_FS_TYPE)" ]`,
    },
  },
};

/** The scenarios use /dev/ubdb and the following disks. The kernel has no disk beyond /dev/ubdp. */
const FIRST_DISK_LETTER = 'b'.charCodeAt(0);

/** Returns the steps of all scenarios for one phase. `suffix` tells the runs of a repeated phase apart. */
function listSteps(phase: Exclude<keyof Scenario, 'whileOff'>, suffix = ''): Step[] {
  return Object.entries(SCENARIOS).flatMap(([name, { [phase]: step }], i) => {
    if (step === undefined) return [];
    const [a, b] = [0, 1].map((n) => String.fromCharCode(FIRST_DISK_LETTER + 2 * i + n));
    return {
      name: `mirror "${name}" ${step.name}${suffix}`,
      script: `NAME=${name} A=/dev/ubd${a} B=/dev/ubd${b}\n${step.script}`,
    };
  });
}

/** Requires that the initramfs hook installs working rules, given only the programs that it copies. */
const INITRAMFS_SCRIPT = `
  mkdir -p /run/initrd/{dev,usr/{bin,sbin,lib,lib64}}
  for dir in bin sbin lib lib64; do ln -s usr/$dir /run/initrd/$dir; done
  cp /bin/dash /run/initrd/bin/sh; cp -a /dev/null /dev/ubdb /run/initrd/dev
  mount --bind /run/initrd/dev /run/initrd/dev; mount -o remount,bind,dev /run/initrd/dev
  DESTDIR=/run/initrd verbose=n /usr/share/initramfs-tools/hooks/dmiod
  cmp {/run/initrd,}/lib/udev/rules.d/64-0-dmiod.rules
  chroot /run/initrd /usr/lib/dmiod/dmiod-probe /dev/ubdb $(blockdev --getsz /dev/ubdb) | grep DMIOD_LEG_UUID
  chroot /run/initrd partx --version`;

/**
 * On a busy host, the guest needs more than systemd's default of 90 seconds to attach all mirrors. If
 * the boot still ends in emergency mode, the guest prints the reason and powers off.
 */
const PREPARE_REBOOT = `
  mkdir -p /etc/systemd/{system.conf.d,system/emergency.service.d}
  printf '%s\\n' '[Manager]' DefaultDeviceTimeoutSec=600 > /etc/systemd/system.conf.d/devices.conf
  printf '%s\\n' '[Service]' ExecStart= 'ExecStart=sh -c "journalctl -b --no-pager -n 200; systemctl poweroff -ff"' \\
    > /etc/systemd/system/emergency.service.d/report.conf`;

/** Changes the disks between the two boots. */
function changeDisks(guest: Guest): void {
  for (const [i, { whileOff = '' }] of Object.values(SCENARIOS).entries()) {
    const env = {
      ...process.env,
      A: guest.disk(`disk${2 * i}`),
      B: guest.disk(`disk${2 * i + 1}`),
    };
    execFileSync('sh', ['-ec', whileOff], { env, stdio: 'pipe' });
  }
  // The disks of "lvm" and "luks" exchange their kernel names.
  for (const [one, other] of [
    ['disk2', 'disk4'],
    ['disk3', 'disk5'],
  ] as const) {
    const [a, b] = [guest.disk(one), guest.disk(other)];
    renameSync(a, `${a}.old`);
    renameSync(b, a);
    renameSync(`${a}.old`, b);
  }
}

const EVERY_BOOT = {
  helpers: `set -E; ${HELPERS}`,
  check: (console: string): void => {
    expect(console).not.toMatch(/FAILED|I\/O error/);
  },
};

describeSteps(
  'on a host with udev, LVM, cryptsetup and mdadm,',
  () => new Guest('host', { legBytes: 40 * 2 ** 20, disks: 2 * Object.keys(SCENARIOS).length }),
  {
    ...EVERY_BOOT,
    orderly: true,
    steps: [
      ...listSteps('setUp'),
      ...listSteps('check'),
      {
        name: 'all mirrors are in sync after a daemon restart',
        script: `
          systemctl stop dmiod.socket dmiod; udevadm settle --timeout=60; systemctl start dmiod
          await_devices; settle; in_sync`,
      },
      ...listSteps('check', ' after a daemon restart'),
      ...listSteps('beforeReboot'),
      { name: 'the next boot gets a longer device timeout', script: PREPARE_REBOOT },
    ],
  },
  {
    ...EVERY_BOOT,
    prepare: changeDisks,
    steps: [
      { name: 'the initramfs hook installs working rules', script: INITRAMFS_SCRIPT },
      ...listSteps('afterReboot'),
      { name: 'all mirrors are in sync after a reboot', script: 'await_devices; settle; in_sync' },
      ...listSteps('check', ' after a reboot'),
      {
        name: 'the reboot has needed no journal recovery, and had no ordering cycle',
        script: `
          fails grep 'EXT4-fs.*recover' <(dmesg)
          fails grep 'ordering cycle' <(journalctl -b -o cat)`,
      },
      ...listSteps('finish'),
    ],
  },
);
