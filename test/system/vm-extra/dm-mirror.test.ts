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
import { ALL_IN_SYNC, REGIONS, SETUP_SCRIPT } from './dm-mirror.ts';
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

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
