// Tests that a mirror can move between dmiod and the kernel's dm-mirror target in a user-mode-linux
// guest.
//
// dmiod and dm-mirror use the same table line and the same on-disk dirty log (write-intent bitmap),
// so they must agree on the data and on which regions are in sync. Regions are 512 KiB, which is
// 128 blocks of 4 KiB.
//
// The guest's scripts stop at the first failed command. Besides the helpers of SETUP_SCRIPT, they
// use `attach` (attaches the mirror `data` as /dev/nbd0), `fails COMMAND` (requires a failure),
// `refused CODE COMMAND` (requires that exit code) and `legs_equal` (compares the legs' data).
// /root/writer.pl appends and fsyncs numbered records. It prints `FOUND n` for the records that
// exist when it starts, and `ACK n` after each fsync.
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
  cat > /root/dirty-regions.pl <<'P'
use strict; local $/; my $log = <STDIN>;
my ($magic, $version, $regions) = unpack('VVQ<', $log);
$magic == 0x4d695272 && $version == 2 && $regions == ${REGIONS} or die "not a dirty log with ${REGIONS} regions";
print join(' ', grep { !vec(substr($log, ${BITMAP_OFFSET}), $_, 1) } 0 .. $regions - 1), "\\n";
P
  dirty_regions() { dd if=/dev/ubdd iflag=direct bs=4096 count=1 status=none | perl /root/dirty-regions.pl; }
  expect_dirty() {
    local now
    now=$(dirty_regions)
    [ "$now" = "$*" ] || { echo "FAILED: the dirty regions are $now, expected $*"; exit 1; }
  }
  direct() { dd "$@" bs=4096 status=none; }
  corrupt() {
    direct if=/dev/urandom of=/dev/mapper/leg oflag=direct count=1 seek=$(($1 * 128))
    corrupted="\${corrupted:-} $1"
  }
  at() { direct if=$1 iflag=direct count=1 skip=$(($2 * 128)) | sha256sum; }
  expect_different() {
    local region now=
    for region in $corrupted; do [ "$(at /dev/ubdb $region)" = "$(at /dev/ubdc $region)" ] || now="$now $region"; done
    [ "$now" = "$(printf ' %s' "$@")" ] || { echo "FAILED: the differing regions are$now, expected $*"; exit 1; }
    corrupted=
  }
  fill() {
    local region
    for region in "\${@:2}"; do direct if=/dev/urandom of=$1 oflag=direct count=16 seek=$((region * 128)); done
  }
  drop_caches() { blockdev --flushbufs /dev/ubdb; blockdev --flushbufs /dev/ubdc; }
  line() { dmio table data | sed 's/^data: //'; }
  start_dm_mirror() { dmsetup create mirror --table "$1"; }
  expect_status() {
    local now
    now=$(dmsetup status mirror)
    echo "$now"
    grep -q " $1 1 $2 3 disk .* A\\$" <<< "$now"
  }
  wait_for_status() {
    until dmsetup status mirror | grep -q " $1 1 $2 3 "; do sleep 0.2; done
    expect_status "$1" "$2"
  }
  sum() { sha256sum < $1; }
  # sum_except DEVICE A B: hashes the device without regions A and B, which stay corrupt on leg 1. A read can
  # go to leg 1 while leg 0 is slow.
  sum_except() {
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
    expect_dirty
    echo "TO THE KERNEL: $line"
    start_dm_mirror "$line"
    expect_status ${ALL_IN_SYNC} AA
    [ "$(sum /dev/mapper/mirror)" = "$written" ]
    e2fsck -fn /dev/mapper/mirror
    mount /dev/mapper/mirror /mnt; diff -r /usr/lib/systemd /mnt/systemd; cp -r /usr/lib/udev /mnt; umount /mnt
    written=$(sum /dev/mapper/mirror)
    expect_status ${ALL_IN_SYNC} AA
    dmsetup remove mirror
    expect_dirty
    drop_caches; legs_equal
    echo AND BACK
    systemctl start dmiod
    # The legs were modified outside dmiod, so it resyncs them completely.
    dmio wait data --in-sync --timeout 900
    dmio status data --check
    dmio status data --dm | grep ' ${ALL_IN_SYNC} 1 AA 3 disk /dev/ubdd A'
    attach
    [ "$(sum /dev/nbd0)" = "$written" ]
    mount /dev/nbd0 /mnt; diff -r /usr/lib/udev /mnt/udev; umount /mnt

    echo THE DAEMON LOSES A LEG
    until [ -z "$(dirty_regions)" ]; do sleep 0.5; done
    leg error
    fill /dev/nbd0 100 102
    refused 10 dmio status data --check
    dmio status data --dm
    written=$(sum /dev/nbd0)
    dmio detach data
    systemctl stop dmiod.socket dmiod
    expect_dirty 100 102
    start_dm_mirror "$line"
    # dm-mirror finds the same two dirty regions, but cannot resync them while leg 1 fails.
    wait_for_status ${REGIONS - 2}/${REGIONS} AS
    [ "$(sum /dev/mapper/mirror)" = "$written" ]
    dmsetup remove mirror
    expect_dirty 100 102
    leg linear /dev/ubdc 0
    corrupt 101; corrupt 102; corrupt 125
    start_dm_mirror "$line"
    wait_for_status ${ALL_IN_SYNC} AA
    dmsetup remove mirror
    expect_dirty
    expect_different 101 125

    echo THE KERNEL LOSES A LEG
    systemctl start dmiod
    # The mirror state file lists leg 1 as failed, so the daemon does not trust it although the log is clean.
    dmio status data --dm | tee /run/status
    fails grep ' ${ALL_IN_SYNC} ' /run/status
    dmio remove data
    dmio create data --mirror /dev/ubdb /dev/mapper/leg --from /dev/ubdb --log disk=/dev/ubdd --force >/dev/null
    dmio wait data --in-sync --timeout 600
    dmio remove data
    expect_dirty
    drop_caches; legs_equal
    # Without keep_log, dm-mirror blocks a write indefinitely if that write fails on a leg.
    kept=$(sed 's/1 handle_errors/2 handle_errors keep_log/' <<< "$line")
    start_dm_mirror "$kept"
    expect_status ${ALL_IN_SYNC} AA
    leg error
    fill /dev/mapper/mirror 150 152
    expect_status ${REGIONS - 2}/${REGIONS} AD
    written=$(sum_except /dev/mapper/mirror 151 175)
    kept=$(dmsetup table mirror)
    grep ' 98:16 0 ' <<< "$kept"
    dmsetup remove mirror
    expect_dirty 150 152
    leg linear /dev/ubdc 0
    corrupt 151; corrupt 152; corrupt 175
    # Delay writes to leg 1, so that the status can be checked before any region is resynced.
    leg delay /dev/ubdc 0 0 /dev/ubdc 0 600000
    # Prefer leg 0, so that reads avoid the corruption on leg 1.
    dmio create data --table "$kept" --leg-timeout 0 --read-policy prefer=0 --force >/dev/null
    dmio status data --dm | tee /run/status
    grep ' ${REGIONS - 2}/${REGIONS} 1 AA ' /run/status
    dmio table data | grep ' /dev/ubdb 0 /dev/mapper/leg 0 '
    leg linear /dev/ubdc 0
    dmio wait data --in-sync --timeout 600
    attach
    [ "$(sum_except /dev/nbd0 151 175)" = "$written" ]
    dmio detach data
    dmio remove data
    expect_dirty
    expect_different 151 175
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
 * Waits until /root/writer.pl has acknowledged at least ten records and the dirty log has a dirty
 * region, and then kills the guest. Returns the number of the last record whose fsync had
 * completed.
 */
async function cutPowerDuringWrite(boot: RunningBoot): Promise<number> {
  await boot.waitForConsole(/ACK [1-9]\d+/);
  await pollUntil(() => countDirtyRegions() > 0, { timeoutMs: Infinity });
  await boot.cutPower();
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
    echo "POWER CUT UNDER DMIOD: the dirty regions are $(dirty_regions)"
    count=$(dirty_regions | wc -w)
    [ $count -gt 0 ]
    leg error
    start_dm_mirror "$(cat /root/line)"
    wait_for_status $((${REGIONS} - count))/${REGIONS} AS
    dmsetup remove mirror
    [ $(dirty_regions | wc -w) = $count ]
    leg linear /dev/ubdc 0
    start_dm_mirror "$(cat /root/line)"
    wait_for_status ${ALL_IN_SYNC} AA
    dmsetup remove mirror
    expect_dirty
    drop_caches; legs_equal
    echo WRITING THROUGH DM-MIRROR
    # Delay writes to leg 1 by 100 ms, so that a write is almost always in flight.
    leg delay /dev/ubdc 0 0 /dev/ubdc 0 100
    start_dm_mirror "$(cat /root/line)"
    mount /dev/mapper/mirror /srv
    perl /root/writer.pl`);
  const ackedByKernel = await cutPowerDuringWrite(second);
  expect(parseFoundCount(second.console)).toBeGreaterThanOrEqual(ackedByDaemon);

  const third = await guest.boot(`${SETUP_SCRIPT}
    echo "POWER CUT UNDER DM-MIRROR: the dirty regions are $(dirty_regions)"
    count=$(dirty_regions | wc -w)
    [ $count -gt 0 ]
    for region in $(dirty_regions) 175; do corrupt $region; done
    # Delay writes to leg 1, so that the status can be checked before any region is resynced.
    leg delay /dev/ubdc 0 0 /dev/ubdc 0 600000
    systemctl start dmiod
    dmio status data --dm | tee /run/status
    grep " $((${REGIONS} - count))/${REGIONS} 1 AA " /run/status
    leg linear /dev/ubdc 0
    dmio wait data --in-sync --timeout 600
    expect_different 175
    attach
    mount /dev/nbd0 /srv
    perl /root/writer.pl check
    umount /srv
    e2fsck -fn /dev/nbd0
    dmio detach data
    systemctl stop dmiod.socket dmiod
    expect_dirty
    direct if=/dev/ubdb of=/dev/ubdc oflag=direct count=1 skip=$((175 * 128)) seek=$((175 * 128)) conv=notrunc
    drop_caches; legs_equal`);
  expect(third.console).not.toContain('FAILED');
  expect(third.code).toBe(0);
  expect(parseFoundCount(third.console)).toBeGreaterThanOrEqual(
    Math.max(ackedByDaemon, ackedByKernel),
  );
  process.stdout.write(
    `acknowledged records: ${ackedByDaemon} under dmiod, ${ackedByKernel} in total\n`,
  );
});
