// The guest setup of the tests that move a mirror between dmiod and the kernel's dm-mirror target.
// Regions are 512 KiB, which is 128 blocks of 4 KiB.
import { LEG_BYTES } from '../vm/support/guest.ts';

export const REGIONS = LEG_BYTES / 2 ** 19;
/** Byte offset of the bitmap in the dirty log. A set bit means that the region is clean. */
export const BITMAP_OFFSET = 1024;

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
export const SETUP_SCRIPT = `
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

export const ALL_IN_SYNC = `${REGIONS}/${REGIONS}`;
