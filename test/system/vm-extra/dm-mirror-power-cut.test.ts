// Tests that dmiod and the kernel's dm-mirror target can each recover a mirror after a power cut
// under the other.
//
// /root/writer.pl appends and fsyncs numbered records. It prints `FOUND n` for the records that
// exist when it starts, and `ACK n` after each fsync.
import { readFileSync } from 'node:fs';

import { ALL_IN_SYNC, BITMAP_OFFSET, REGIONS, SETUP_SCRIPT } from './dm-mirror.ts';
import { Guest, type RunningBoot } from '../vm/support/guest.ts';
import { parseLastAcked, parseFoundCount, INSTALL_WRITER } from '../vm/support/record-writer.ts';
import { pollUntil } from '../../support/util/poll.ts';

let guest: Guest;
afterEach(() => guest.destroy());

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
