// The shell script that turns a new guest into the server of docs/setup/one-host.md, with a database.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { sectionToScript } from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { ALLOW_SMALL_XFS } from '../vm/support/guest.ts';

export interface Installation {
  readonly filesystem: 'ext4' | 'xfs';
  readonly journalMode: 'DELETE' | 'WAL';
  readonly hasSwap: boolean;
}

/**
 * Installs `disk connect|pull N`, which adds or removes the SCSI disk /dev/disk/by-id/DISKN. The guest's
 * own disks cannot be removed while they are open, so the kernel's SCSI target exports /dev/ubdb and
 * /dev/ubdc to the guest itself. udev ignores those two, like the paths of a multipath device, and their
 * nodes are deleted, so that `dmio assemble --scan` finds each disk only once. A boot connects each disk,
 * unless the kernel's command line contains `guest.pulledN`.
 */
const DISKS = `
cat > /usr/local/sbin/disk <<'END'
#!/bin/bash -e
store=/sys/kernel/config/target/core/iblock_0/disk
port=/sys/kernel/config/target/loopback/naa.5000000000000001/tpgt_1
case $1 in
  connect) ln -s $store$2 $port/lun/lun_$2/disk ;;
  pull) rm $port/lun/lun_$2/disk ;;
  boot)
    modprobe -a sd_mod target_core_iblock tcm_loop
    mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config
    mkdir -p "$store"{1,2} $port/lun/lun_{1,2}
    echo naa.5000000000000002 > $port/nexus
    backing=([1]=/dev/ubdb /dev/ubdc)
    for n in 1 2; do
      echo udev_path=\${backing[n]} > $store$n/control
      echo 1 > $store$n/enable
      rm \${backing[n]}
      echo $n$n$n$n > $store$n/wwn/vpd_unit_serial
      grep -q guest.pulled$n /proc/cmdline || $0 connect $n
    done ;;
esac
END
chmod +x /usr/local/sbin/disk
cat > /etc/udev/rules.d/10-disks.rules <<'END'
KERNEL=="ubd[bc]", ENV{DM_MULTIPATH_DEVICE_PATH}="1", ENV{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}="1"
KERNEL=="sd*", KERNELS=="*:*:*:1", SYMLINK+="disk/by-id/DISK1"
KERNEL=="sd*", KERNELS=="*:*:*:2", SYMLINK+="disk/by-id/DISK2"
END
cat > /etc/systemd/system/disks.service <<'END'
[Unit]
DefaultDependencies=no
After=systemd-udevd.service sys-kernel-config.mount
Before=systemd-udev-trigger.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/local/sbin/disk boot
[Install]
WantedBy=sysinit.target
END
udevadm control --reload
systemctl enable --now disks
udevadm wait /dev/disk/by-id/DISK{1,2}`;

/**
 * Provides the mailer that the page requires. A guest on a busy machine needs more than
 * systemd's 90 seconds for a device to appear. A boot that ends in emergency mode powers off.
 */
const SYSTEM = `
printf '#!/bin/sh\\ncat > /dev/null\\n' > /usr/sbin/sendmail; chmod +x /usr/sbin/sendmail
mkdir -p /etc/systemd/{system.conf.d,system/emergency.service.d}
printf '%s\\n' [Manager] DefaultDeviceTimeoutSec=200 > /etc/systemd/system.conf.d/devices.conf
printf '%s\\n' [Service] ExecStartPre= ExecStart= StandardInput=null StandardOutput=journal+console \\
  'ExecStart=sh -c "echo EMERGENCY MODE; journalctl -b -n 100; sleep 1; systemctl poweroff -ff"' \\
  > /etc/systemd/system/emergency.service.d/report.conf`;

const SWAP = `mkswap -q /dev/ubde; swapon /dev/ubde; echo '/dev/ubde none swap sw 0 0' >> /etc/fstab`;

/**
 * Installs database.service, in which SQLite commits up to 20 random records per second. It appends each
 * record to /host/committed after the commit, and exits at the first error, which goes to /host/errors.
 * /host is outside the guest, so both files survive a power cut. Like PostgreSQL's unit, the service is
 * protected from the OOM killer.
 */
const DATABASE = `
cat > /usr/local/sbin/transactions <<'END'
#!/usr/bin/perl
$| = 1;
print "PRAGMA synchronous = EXTRA;\\n";
while (print "INSERT INTO records VALUES (hex(randomblob(16)));
  SELECT record FROM records WHERE rowid = last_insert_rowid();\\n") { select undef, undef, undef, 0.05 }
END
chmod +x /usr/local/sbin/transactions
cat > /etc/systemd/system/database.service <<'END'
[Unit]
After=host.mount
StartLimitIntervalSec=0
[Service]
ExecStart=sh -c 'transactions | sqlite3 -bail /srv/data/db/main >> /host/committed 2>> /host/errors'
IgnoreSIGPIPE=no
OOMScoreAdjust=-900
END`;

const SECTIONS = [
  'Create the mirror',
  'Create and mount the filesystem',
  'Take hourly snapshots',
  'Back up every night',
  'Get alerts',
];

/**
 * Returns the script, whose last line of output is the size of the mirror in bytes. The script checks the
 * settings of `protectWriteback` directly, because only some rounds of exhausted memory stall without them.
 */
export function buildInstallScript({ filesystem, journalMode, hasSwap }: Installation): string {
  const page = readFileSync(join(ROOT, 'docs/setup/one-host.md'), 'utf8');
  const commands = SECTIONS.map((title) => sectionToScript(page, title)).join('');
  return `${SYSTEM}
${hasSwap ? SWAP : ''}
${DATABASE}
${DISKS}
${ALLOW_SMALL_XFS}
${commands.replaceAll('ext4', filesystem).replaceAll('/dev/disk/by-id/BACKUP', '/dev/ubdd')}
[ ! -e /sys/block/nbd100/bdi/strict_limit ] || grep -x 1 /sys/block/nbd100/bdi/strict_limit
grep -x 0 /proc/sys/vm/watermark_boost_factor
mkdir /srv/data/db
sqlite3 /srv/data/db/main 'PRAGMA journal_mode = ${journalMode}; CREATE TABLE records (record TEXT UNIQUE)'
sync
blockdev --getsize64 /dev/dmiod/data`;
}
