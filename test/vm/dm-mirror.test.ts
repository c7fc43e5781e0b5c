// Tests that a mirror can move between dmiod and the kernel's dm-mirror target in a user-mode-linux
// guest.
// Both use the same table line and the same on-disk dirty log, so they must agree on the data and
// on which regions are in sync. Regions are 512 KiB, which is 128 blocks of 4 KiB.
import { readFileSync } from 'node:fs';

import { Guest, LEG_BYTES, type RunningBoot } from './support/guest.ts';
import { parseLastAcked, parseFoundCount, INSTALL_WRITER } from './support/record-writer.ts';
import { pollUntil } from '../support/util/poll.ts';

let guest: Guest;
afterEach(() => guest.destroy());

const REGIONS = LEG_BYTES / 2 ** 19;
/** Byte offset of the bitmap in the dirty log. A set bit means that the region is clean. */
const BITMAP_OFFSET = 1024;

/**
 * Sets up the disks and defines shell helpers. Leg 0 is /dev/ubdb. Leg 1 is /dev/mapper/leg, a
 * device-mapper device over /dev/ubdc that a test can make fail or stall. The dirty log is on
 * /dev/ubdd.
 *
 * - `leg TARGET ARGS`: replaces the table of leg 1.
 * - `dirty_regions`: prints the regions that the log marks as dirty.
 * - `expect_dirty REGION...`: fails unless exactly these regions are dirty.
 * - `corrupt REGION`: overwrites the region's first block on leg 1 only. If the legs are equal
 *   there later, a resync has copied the region.
 * - `expect_different REGION...`: fails unless exactly these of the corrupted regions still differ.
 * - `fill DEVICE REGION...`: writes 64 KiB of random data to each region.
 * - `start_dm_mirror TABLE`: activates the mirror in the kernel, as /dev/mapper/mirror.
 * - `expect_status IN_SYNC/TOTAL LETTERS`: checks the region counts and the leg health letters of
 *   `dmsetup status` (A: alive, D: write error, S: sync error). `wait_for_status` waits for them.
 * - `drop_caches`: drops the page cache of the disks, because device mapper bypasses that cache.
 */
const SETUP_SCRIPT = `
  modprobe -a dm-mirror dm-delay
  size=$(blockdev --getsz /dev/ubdb)
  dmsetup create leg --table "0 $size linear /dev/ubdc 0"
  leg() { dmsetup suspend leg; dmsetup load leg --table "0 $size $*"; dmsetup resume leg; }
  cat > /root/unclean.pl <<'P'
use strict; local $/; my $log = <STDIN>;
my ($magic, $version, $regions) = unpack('VVQ<', $log);
$magic == 0x4d695272 && $version == 2 && $regions == ${REGIONS} or die "no dirty log of ${REGIONS} regions";
print join(' ', grep { !vec(substr($log, ${BITMAP_OFFSET}), $_, 1) } 0 .. $regions - 1), "\\n";
P
  unclean() { dd if=/dev/ubdd iflag=direct bs=4096 count=1 status=none | perl /root/unclean.pl; }
  lack() { local now; now=$(unclean); [ "$now" = "$*" ] || { echo "FAILED: not clean are $now, not $*"; exit 1; }; }
  direct() { dd "$@" bs=4096 status=none; }
  plant() {
    direct if=/dev/urandom of=/dev/mapper/leg oflag=direct count=1 seek=$(($1 * 128))
    planted="\${planted:-} $1"
  }
  at() { direct if=$1 iflag=direct count=1 skip=$(($2 * 128)) | sha256sum; }
  differs() {
    local region now=
    for region in $planted; do [ "$(at /dev/ubdb $region)" = "$(at /dev/ubdc $region)" ] || now="$now $region"; done
    [ "$now" = "$(printf ' %s' "$@")" ] || { echo "FAILED: different are$now, not $*"; exit 1; }
    planted=
  }
  fill() {
    local region
    for region in "\${@:2}"; do direct if=/dev/urandom of=$1 oflag=direct count=16 seek=$((region * 128)); done
  }
  drop() { blockdev --flushbufs /dev/ubdb; blockdev --flushbufs /dev/ubdc; }
  line() { dmio table data | sed 's/^data: //'; }
  kernel() { dmsetup create set --table "$1"; }
  shows() { local now; now=$(dmsetup status set); echo "$now"; grep -q " $1 1 $2 3 disk .* A\\$" <<< "$now"; }
  until_shows() { until dmsetup status set | grep -q " $1 1 $2 3 "; do sleep 0.2; done; shows "$1" "$2"; }
  sum() { sha256sum < $1; }
  # Without two regions that were planted, and not copied since: while leg 0 is slow readers get the other's.
  sum_but() {
    local skip="head -c $((1 << 19))"
    { head -c $(($2 << 19)); $skip > /dev/null; head -c $((($3 - $2 - 1) << 19)); $skip > /dev/null; cat; } < $1 |
      sha256sum
  }
`;

const ALL_IN_SYNC = `${REGIONS}/${REGIONS}`;

it('moves a mirror to dm-mirror and back, and each side resyncs only the dirty regions', async () => {
  guest = new Guest('dm-mirror');
  const { code, console } = await guest.boot(`${SETUP_SCRIPT}
    echo 'auto-re-add = false' > /etc/dmiod/dmiod.toml
    systemctl restart dmiod
    dmio create data --mirror /dev/ubdb /dev/mapper/leg --log disk=/dev/ubdd --assume-clean >/dev/null
    attach
    mkfs.ext4 -q /dev/nbd0
    mount /dev/nbd0 /mnt; cp -r /usr/lib/systemd /mnt; umount /mnt
    written=$(sum /dev/nbd0)
    dmio detach data
    line=$(line)
    systemctl stop dmiod.socket dmiod
    lack
    echo "TO THE KERNEL: $line"
    kernel "$line"
    shows ${ALL_IN_SYNC} AA
    [ "$(sum /dev/mapper/set)" = "$written" ]
    e2fsck -fn /dev/mapper/set
    mount /dev/mapper/set /mnt; diff -r /usr/lib/systemd /mnt/systemd; cp -r /usr/lib/udev /mnt; umount /mnt
    written=$(sum /dev/mapper/set)
    shows ${ALL_IN_SYNC} AA
    dmsetup remove set
    lack
    drop; legs_equal
    echo AND BACK
    systemctl start dmiod
    # Others have written to the legs, so all is compared.
    dmio wait data --in-sync --timeout 900
    dmio status data --check
    dmio status data --dm | grep ' ${ALL_IN_SYNC} 1 AA 3 disk /dev/ubdd A'
    attach
    [ "$(sum /dev/nbd0)" = "$written" ]
    mount /dev/nbd0 /mnt; diff -r /usr/lib/udev /mnt/udev; umount /mnt

    echo THE DAEMON LOSES A LEG
    until [ -z "$(unclean)" ]; do sleep 0.5; done
    leg error
    fill /dev/nbd0 100 102
    refused 10 dmio status data --check
    dmio status data --dm
    written=$(sum /dev/nbd0)
    dmio detach data
    systemctl stop dmiod.socket dmiod
    lack 100 102
    kernel "$line"
    # It finds the same two, and cannot copy them yet.
    until_shows ${REGIONS - 2}/${REGIONS} AS
    [ "$(sum /dev/mapper/set)" = "$written" ]
    dmsetup remove set
    lack 100 102
    leg linear /dev/ubdc 0
    plant 101; plant 102; plant 125
    kernel "$line"
    until_shows ${ALL_IN_SYNC} AA
    dmsetup remove set
    lack
    differs 101 125

    echo THE KERNEL LOSES A LEG
    systemctl start dmiod
    # By its record the daemon does not believe the leg, whatever the log says.
    dmio status data --dm | tee /run/status
    fails grep ' ${ALL_IN_SYNC} ' /run/status
    dmio leg re-add data 1
    dmio wait data --in-sync --timeout 600
    dmio remove data
    lack
    drop; legs_equal
    # Without keep_log dm-mirror holds a write that misses a leg, for ever.
    kept=$(sed 's/1 handle_errors/2 handle_errors keep_log/' <<< "$line")
    kernel "$kept"
    shows ${ALL_IN_SYNC} AA
    leg error
    fill /dev/mapper/set 150 152
    shows ${REGIONS - 2}/${REGIONS} AD
    written=$(sum_but /dev/mapper/set 151 175)
    kept=$(dmsetup table set)
    grep ' 98:16 0 ' <<< "$kept"
    dmsetup remove set
    lack 150 152
    leg linear /dev/ubdc 0
    plant 151; plant 152; plant 175
    # Slow, so that the daemon is seen before it has copied anything.
    leg delay /dev/ubdc 0 0 /dev/ubdc 0 600000
    # What was planted is for \`differs\`, not for readers.
    dmio create data --table "$kept" --leg-timeout 0 --read-policy prefer=0 --force >/dev/null
    dmio status data --dm | tee /run/status
    grep ' ${REGIONS - 2}/${REGIONS} 1 AA ' /run/status
    dmio table data | grep ' /dev/ubdb 0 /dev/mapper/leg 0 '
    leg linear /dev/ubdc 0
    dmio wait data --in-sync --timeout 600
    attach
    [ "$(sum_but /dev/nbd0 151 175)" = "$written" ]
    dmio detach data
    dmio remove data
    lack
    differs 151 175
  `);
  expect(console).not.toContain('FAILED');
  expect(code).toBe(0);
});

/**
 * Returns the number of dirty regions in the log, read from the disk's backing file on the host.
 */
function countDirtyRegions(): number {
  const bits = readFileSync(guest.disk('log')).subarray(BITMAP_OFFSET, BITMAP_OFFSET + REGIONS / 8);
  return bits.reduce((count, byte) => count + 8 - (byte.toString(2).match(/1/g) ?? []).length, 0);
}

/**
 * Cuts the power while the record writer is running and the log has at least one dirty region.
 * Returns the number of the last record whose fsync had completed.
 */
async function cutPowerDuringWrite(boot: RunningBoot): Promise<number> {
  await boot.waitForConsole(/ACK [1-9]\d+/);
  await pollUntil(() => countDirtyRegions() > 0, { timeoutMs: Infinity });
  await boot.powerOff();
  return parseLastAcked(boot.console);
}

it('recovers from a power cut under the other implementation without losing fsynced data', async () => {
  guest = new Guest('dm-mirror-cut');
  const first = guest.start(`${SETUP_SCRIPT}${INSTALL_WRITER}
    dmio create data --mirror /dev/ubdb /dev/mapper/leg --log disk=/dev/ubdd --leg-timeout 0 --assume-clean >/dev/null
    attach
    mkfs.ext4 -q /dev/nbd0
    line | sed 's/1 handle_errors/2 handle_errors keep_log/' > /root/line
    systemctl disable dmiod.socket dmiod
    sync
    mount /dev/nbd0 /srv
    perl /root/writer.pl`);
  const ackedByDaemon = await cutPowerDuringWrite(first);

  const second = guest.start(`${SETUP_SCRIPT}
    fails systemctl is-active dmiod
    echo "CUT UNDER THE DAEMON: not clean are $(unclean)"
    count=$(unclean | wc -w)
    [ $count -gt 0 ]
    leg error
    kernel "$(cat /root/line)"
    until_shows $((${REGIONS} - count))/${REGIONS} AS
    dmsetup remove set
    [ $(unclean | wc -w) = $count ]
    leg linear /dev/ubdc 0
    kernel "$(cat /root/line)"
    until_shows ${ALL_IN_SYNC} AA
    dmsetup remove set
    lack
    drop; legs_equal
    echo UNDER THE KERNEL
    # Each write takes a while on one leg, so that something is always under way.
    leg delay /dev/ubdc 0 0 /dev/ubdc 0 100
    kernel "$(cat /root/line)"
    mount /dev/mapper/set /srv
    perl /root/writer.pl`);
  const ackedByKernel = await cutPowerDuringWrite(second);
  expect(parseFoundCount(second.console)).toBeGreaterThanOrEqual(ackedByDaemon);

  const third = await guest.boot(`${SETUP_SCRIPT}
    echo "CUT UNDER THE KERNEL: not clean are $(unclean)"
    count=$(unclean | wc -w)
    [ $count -gt 0 ]
    for region in $(unclean) 175; do plant $region; done
    # Writes of that leg take their time: the daemon is seen before it has settled anything.
    leg delay /dev/ubdc 0 0 /dev/ubdc 0 600000
    systemctl start dmiod
    dmio status data --dm | tee /run/status
    grep " $((${REGIONS} - count))/${REGIONS} 1 AA " /run/status
    leg linear /dev/ubdc 0
    dmio wait data --in-sync --timeout 600
    differs 175
    attach
    mount /dev/nbd0 /srv
    perl /root/writer.pl check
    umount /srv
    e2fsck -fn /dev/nbd0
    dmio detach data
    systemctl stop dmiod.socket dmiod
    lack
    direct if=/dev/ubdb of=/dev/ubdc oflag=direct count=1 skip=$((175 * 128)) seek=$((175 * 128)) conv=notrunc
    drop; legs_equal`);
  expect(third.console).not.toContain('FAILED');
  expect(third.code).toBe(0);
  expect(parseFoundCount(third.console)).toBeGreaterThanOrEqual(
    Math.max(ackedByDaemon, ackedByKernel),
  );
  process.stdout.write(`records: ${ackedByDaemon} under the daemon, ${ackedByKernel} in all\n`);
});
