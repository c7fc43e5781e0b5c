// Tests the life of a disk on a host with udev and systemd: hot removal, replacement, reuse, LVM, disks
// that appear late, and a boot that ends in emergency mode. scsi_debug provides the disks that are
// really removed. Wherever `dmio status` suggests a command, the test runs that command.
//
// The scenarios share one guest and its three boots, because booting is slow.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { Guest } from '../vm/support/guest.ts';
import { describeSteps, type Step } from '../vm/support/steps.ts';

/** Returns the first block of commands below a heading of the documentation, for the mirror `name`. */
function quoteManual(page: string, heading: string, name: string): string {
  const text = readFileSync(join(ROOT, 'docs', page), 'utf8').split(`# ${heading}\n`)[1];
  const block = text?.split('```')[1];
  if (block === undefined) throw new Error(`docs/${page} has no commands below "${heading}"`);
  return block.replaceAll('data', name);
}

/**
 * - `mirror NAME LEG LEG [OPTION]` creates a mirror, and attaches it with the option.
 * - `format NAME` makes a filesystem with one file on the mirror, and mounts it on /srv/NAME.
 * - `verify NAME [FILE]` requires that /srv/NAME is the mirror, and reads the file from the device.
 * - `shows NAME PATTERN` waits until the status matches. `suggested` then runs the command below.
 * - `recovers NAME` waits until all legs are in sync. `unplug` removes one disk after the other, so a flush
 *   in between can fail the first leg, which is then re-added only after the mirror has restarted.
 * - `unit NAME TARGET LINE...` enables an early one-shot service.
 */
const HELPERS = `set -E
mirror() { dmio create $1 --mirror $2 $3 --assume-clean > /dev/null; dmio attach $1 \${4:-}; }
store() { cp /usr/bin/dash /srv/$1/\${2:-file} && sync /srv/$1/\${2:-file} && sync -f /srv/$1; }
format() { mkfs.ext4 -q /dev/dmiod/$1; mkdir /srv/$1; mount /dev/dmiod/$1 /srv/$1; store $1; }
verify() {
  [ $(findmnt -no SOURCE /srv/$1) -ef /dev/dmiod/$1 ]
  dd if=/srv/$1/\${2:-file} iflag=direct bs=1M status=none | cmp - /usr/bin/dash
}
shows() {
  local end=$((SECONDS + 300))
  until COLUMNS=1000 dmio status -v $1 > /run/status && grep -m1 -E "$2" /run/status > /run/line; do
    [ $SECONDS -lt $end ] || { cat /run/status; return 1; }; sleep 1
  done
  cat /run/line
}
suggested() { shows "$@"; eval "$(grep -m1 -A2 -E "$2" /run/status | grep -m1 '^    ')"; }
recovers() { dmio wait $1 --in-sync --timeout 300; in_sync $1; }
fstab() { echo "\${3:-/dev/dmiod/$1} /srv/$1 ext4 $2 0 2" >> /etc/fstab; }
unit() {
  printf '%s\\n' '[Unit]' DefaultDependencies=no "$3" '[Service]' Type=oneshot RemainAfterExit=yes "\${@:4}" \\
    '[Install]' WantedBy=$2 > /etc/systemd/system/$1.service
  systemctl -q enable $1
}
fs_type() { udevadm settle; lsblk --nodeps --noheadings --output=FSTYPE $1; }
unplug() { for disk; do echo 1 > /sys/block/$(basename $(realpath $disk))/device/delete; done; }
replug() { for host in /sys/class/scsi_host/*; do echo '- - -' > $host/scan; done; }`;

/** "byid" and "plain" lose one disk, and the other mirrors lose both. "idle" is frozen meanwhile. */
const HOT_REMOVAL: readonly Step[] = [
  {
    name: 'creates four mirrors on removable disks',
    script: `
      modprobe sd_mod; modprobe scsi_debug add_host=8 per_host_store=1 dev_size_mb=16 delay=0
      until [ $(ls /dev/disk/by-id/scsi-3* 2> /dev/null | wc -l) = 8 ]; do sleep 0.5; done; udevadm settle
      disk=(/dev/disk/by-id/scsi-3*)
      mirror byid \${disk[@]:0:2}; mirror plain $(realpath \${disk[@]:2:2})
      mirror both \${disk[@]:4:2}; mirror idle $(realpath \${disk[@]:6:2})
      for name in idle byid plain both; do format $name; done`,
  },
  {
    name: 'keeps writing without one disk, and reports the loss of both',
    script: `
      fsfreeze --freeze /srv/idle
      unplug \${disk[1]} \${disk[@]:3}
      shows plain 'Leg /dev/sd.*was disconnected'
      store byid during; store plain during; fails store both during
      shows both 'Every in-sync disk has been disconnected'
      shows idle 'Every in-sync disk has been disconnected'`,
  },
  {
    name: 're-adds the disks when they return',
    script: `
      replug
      for name in byid plain idle; do shows $name HEALTHY; done
      shows both 'I/O on the attached device has failed'; recovers both
      verify byid during; verify plain during
      fsfreeze --unfreeze /srv/idle; verify idle; store idle after; verify idle after
      dmio scrub plain --dry-run`,
  },
  {
    name: 'recovers a filesystem that lost both disks, as the manual says',
    script: `
      ${quoteManual('reference/host.md', 'All disks are disconnected', 'both')
        .replace(/--unmount/, '$& || true')
        .replace(/^fsck.*/m, '$& -p || [ $? = 1 ]')
        .replace(/^mount /m, 'mount /dev/dmiod/both ')}
      verify both; store both after; shows both HEALTHY`,
  },
  {
    name: 'detaches a failed device at once',
    script: `
      unplug \${disk[@]:6:2}; systemctl restart dmiod
      shows idle 'No leg with the current data'
      refused 1 timeout 200 dmio detach idle --unmount; fails mountpoint -q /srv/idle
      dmio remove idle
      dmio detach byid --force; umount /srv/byid`,
  },
];

/** Leaves a writeback error that only the flush at shutdown receives. */
const ERROR_FOR_SHUTDOWN = `
  unplug \${disk[@]:4:2}; fails store both lost
  shows both FAILED; replug; shows both 'I/O on the attached device has failed'; recovers both`;

const REUSE: readonly Step[] = [
  {
    name: 'does not overwrite a former leg that holds other data, until told to',
    script: `
      mirror gone /dev/ubdg /dev/ubdh; format gone; dmio detach gone --unmount; dmio remove gone
      [ $(fs_type /dev/ubdh) = dmiod_member ]
      wipefs -qa /dev/ubdh; echo ,16M | sfdisk -q /dev/ubdh; udevadm settle
      mkfs.ext4 -q /dev/ubdh1; mount /dev/ubdh1 /mnt; cp /usr/bin/dash /mnt/precious; umount /mnt
      dmio assemble --scan
      shows gone 'ubdh contains other data'
      mount /dev/ubdh1 /mnt; cmp /mnt/precious /usr/bin/dash; umount /mnt
      suggested gone 'contains other data'
      shows gone HEALTHY; dmio scrub gone --dry-run
      dmio attach gone; mount /dev/dmiod/gone /srv/gone; verify gone`,
  },
  {
    name: 'deactivates and activates LVM together with its mirror',
    script: `
      umount /srv/gone; wipefs -qa /dev/dmiod/gone; vgcreate -q vg /dev/dmiod/gone
      printf 'devices {\\n  global_filter = [ "r|/dev/cdrom|" ]\\n}\\n' >> /etc/lvm/lvmlocal.conf
      dmio doctor --install-lvm-filter | grep '^ok *LVM'
      lvmconfig devices/global_filter | grep 'dmiod-leg-.*@.*cdrom'
      lvcreate -qy -n lv -L 8M vg; mkfs.ext4 -q /dev/vg/lv; mount /dev/vg/lv /srv/gone; store gone
      for round in 1 2; do
        dmio detach gone --unmount; [ ! -e /dev/vg/lv ]; dmio attach gone
        [ -e /dev/vg/lv ]
      done
      mount /dev/vg/lv /srv/gone; cmp /srv/gone/file /usr/bin/dash
      shows gone 'on /srv/gone .?/dev/mapper/vg-lv'
      dmio detach gone --unmount; dmio remove gone`,
  },
];

/** The second boot has systemd's default device timeout, except for the disks that come last. */
const PREPARE_BOOT: readonly Step[] = [
  {
    name: 'replaces a disk of a mirror that is mounted by UUID',
    script: `
      mirror old /dev/ubdb /dev/ubdc --persistent; format old
      fstab old defaults UUID=$(blkid -po value -s UUID /dev/dmiod/old)
      dmio leg replace old /dev/ubdc /dev/ubdd | grep 'dmio zero-superblock /dev/ubdc'
      store old new`,
  },
  {
    name: 'sets up a mirror on LUKS legs that open after the daemon starts',
    script: `
      head -c 32 /dev/urandom > /root/key
      for x in e f; do
        cryptsetup -q luksFormat --type luks1 --pbkdf-force-iterations 1000 /dev/ubd$x /root/key
        cryptsetup open --key-file /root/key /dev/ubd$x leg$x
        dd if=/dev/zero of=/dev/mapper/leg$x bs=1M count=22 oflag=direct status=none
        echo "leg$x /dev/ubd$x /root/key luks" >> /etc/crypttab
        mkdir /etc/systemd/system/systemd-cryptsetup@leg$x.service.d
        printf '[Unit]\\nAfter=dmiod.service\\n' > /etc/systemd/system/systemd-cryptsetup@leg$x.service.d/late.conf
      done
      mirror luks /dev/mapper/leg{e,f} --persistent; format luks; fstab luks defaults`,
  },
  {
    name: 'sets up a mirror whose disks appear late',
    script: `
      truncate -s 16M /root/{late,far}{1,2}
      mirror late $(losetup --find --show /root/late1) $(losetup --find --show /root/late2) --persistent
      format late; fstab late x-systemd.device-timeout=600
      cat > /root/connect <<'C'
      until grep -qs 'device late failed to start' <(journalctl -b -u dmiod); do sleep 2; done
      losetup /dev/loop7 /root/late2; losetup /dev/loop6 /root/late1
C
      unit late-disks sysinit.target After=dmiod.service 'ExecStart=modprobe loop' 'ExecStart=bash /root/connect'`,
  },
  {
    name: 'sets up an optional mirror with remote legs',
    script: `
      for n in 1 2; do nbdkit -4 -p 1090$n file /root/far$n; done
      mirror far nbd://127.0.0.1:1090{1,2}/ --persistent; format far; fstab far _netdev,nofail
      dmio detach far --unmount
      rm /etc/systemd/system/systemd-user-sessions.service`,
  },
  {
    name: 'sets up metrics on an address that appears late',
    script: `
      unit networking multi-user.target After=local-fs.target 'ExecStart=ip address add 192.0.2.1/32 dev lo'
      sed -i '1i metrics = "192.0.2.1:10810"\\nallow-remote-metrics = true' /etc/dmiod/dmiod.toml`,
  },
];

/** Makes emergency mode run /root/emergency, which by default reports the failure and powers off. */
const PREPARE_EMERGENCY = `
  mkdir /etc/systemd/system/emergency.service.d
  printf '%s\\n' '[Service]' Type=simple StandardInput=null StandardOutput=journal+console ExecStartPre= ExecStart= \\
    'ExecStart=sh -c "bash -ex /root/emergency || { journalctl -b --no-pager -n 200; systemctl poweroff -ff; }"' \\
    > /etc/systemd/system/emergency.service.d/run.conf
  echo 'echo FAILED: emergency mode; false' > /root/emergency
  systemctl -q set-default guest.target`;

const SECOND_BOOT: readonly Step[] = [
  {
    name: 'mounts the mirrors with replaced, encrypted and late disks at boot',
    script: `
      [ "$(systemctl show -P JobRunningTimeoutUSec dev-dmiod-luks.device)" = '1min 30s' ]
      [ $(systemctl show -P NRestarts dmiod) = 0 ]
      verify old new; verify luks; verify late
      for name in old luks late; do in_sync $name; done
      fails grep -E 'leg-failed|ordering cycle' <(dmio events luks --json; dmio events late --json; journalctl -b -o cat)`,
  },
  {
    name: 'releases the replaced disk as the manual says',
    script: `
      [ $(fs_type /dev/ubdc) = dmiod_member ]
      ${quoteManual('reference/host.md', 'A disk that has left its mirror', 'old').replaceAll('sdc', 'ubdc')}
      [ -z "$(fs_type /dev/ubdc)" ]; fails grep Warning <(dmio status old); verify old new`,
  },
  {
    name: 'serves metrics on the late address',
    script: `
      until exec 3<> /dev/tcp/192.0.2.1/10810; do sleep 1; done
      printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; grep -c 'device="old"' <&3`,
  },
  {
    name: 'allows logins without the optional mirror, and attaches it when its legs return',
    script: `
      systemctl is-active systemd-user-sessions remote-fs.target dmiod-attach@far; refused 12 dmio status far --check
      for n in 1 2; do nbdkit -4 -p 1090$n file /root/far$n; done
      until [ -e /dev/dmiod/far ]; do sleep 0.5; done
      systemctl start srv-far.mount; verify far`,
  },
  {
    name: 'prepares a boot that lacks both disks of a required mirror',
    script: `
      for name in far luks old; do dmio detach $name --unmount --persistent; dmio remove $name; done
      : > /etc/crypttab; : > /etc/fstab; fstab late x-systemd.device-timeout=5
      systemctl -q disable late-disks
      cat > /root/emergency <<'C'
      until dmio status late | grep 'No leg with the current data' > /run/emergency; do sleep 2; done
      modprobe loop; losetup --find /root/late1
      ${quoteManual('tasks/troubleshooting.md', 'The boot ends in emergency mode', 'late').replace('systemctl default', '$& --no-block')}
C`,
  },
];

/** The administrator has connected one of the two disks in emergency mode. */
const THIRD_BOOT: readonly Step[] = [
  {
    name: 'leaves emergency mode with one disk as the manual says, and re-adds the other',
    script: `
      [ -s /run/emergency ]; verify late; store late degraded
      refused 10 dmio status late --check
      losetup --find /root/late2; shows late HEALTHY
      dmio scrub late --dry-run; verify late degraded`,
  },
];

const EVERY_BOOT = {
  helpers: HELPERS,
  orderly: true,
  check: (console: string): void => {
    expect(console).not.toMatch(/FAILED: /);
    // The kernel prints this when I/O waits for an nbd device that has outlived the daemon.
    expect(console.split('GUEST-RC')[1]).not.toMatch(/Dead connection/);
  },
};

describeSteps(
  'a host whose disks come and go',
  () => new Guest('disks', { legBytes: 24 * 2 ** 20, disks: 7 }),
  {
    ...EVERY_BOOT,
    steps: [
      ...HOT_REMOVAL,
      ...REUSE,
      ...PREPARE_BOOT,
      { name: 'sets up emergency mode to run a script', script: PREPARE_EMERGENCY },
      {
        name: 'reports another loss of both disks before the shutdown',
        script: ERROR_FOR_SHUTDOWN,
      },
    ],
  },
  { ...EVERY_BOOT, steps: SECOND_BOOT },
  { ...EVERY_BOOT, steps: THIRD_BOOT },
);
