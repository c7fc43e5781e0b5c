// A set goes from dmiod to the kernel's dm-mirror and back by its table line and its dirty log: contents and sync state
// agree.
import { readFileSync } from 'node:fs';

import { Guest, LEG_BYTES, type RunningBoot } from './support/guest.ts';
import { parseLastAcked, parseFoundCount, INSTALL_WRITER } from './support/record-writer.ts';
import { pollUntil } from '../support/util/poll.ts';

let guest: Guest;
afterEach(() => guest.destroy());

const REGIONS = LEG_BYTES / 2 ** 19;
/** Where the bits of the log begin, and how long they are. */
const BITMAP_OFFSET = 1024;

/**
 * /dev/ubdb and, behind device mapper so that it can fail or be slow, /dev/ubdc are the legs, /dev/ubdd is the log.
 *
 * `unclean`: the regions whose bit in the log is not clean; `lack REGION...`: exactly those. `plant REGION`: other
 * bytes there, on the second leg alone, so that what copies the region is seen; `differs REGION...` of all that were
 * planted. `kernel LINE`: dm-mirror takes the set; `shows IN_SYNC/ALL LETTERS`: so it says.
 * Device mapper writes below the page cache of /dev/ubdX, so whoever looks there lets it go first.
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

it('to dm-mirror and back: contents and sync state agree, and a leg that lacks regions gets just these', async () => {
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

/** Regions that are not clean in the log as the host has it. */
function countDirtyRegions(): number {
  const bits = readFileSync(guest.disk('log')).subarray(BITMAP_OFFSET, BITMAP_OFFSET + REGIONS / 8);
  return bits.reduce((count, byte) => count + 8 - (byte.toString(2).match(/1/g) ?? []).length, 0);
}

/** Pulls the plug under the writer while the log says that something is being written; the records it has told of. */
async function cutPowerDuringWrite(boot: RunningBoot): Promise<number> {
  await boot.waitForConsole(/ACK [1-9]\d+/);
  await pollUntil(() => countDirtyRegions() > 0, { timeoutMs: Infinity });
  await boot.powerOff();
  return parseLastAcked(boot.console);
}

it('the plug pulled under either: the other settles what the log says, nothing fsynced is missing', async () => {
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
