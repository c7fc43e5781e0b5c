// Tests an ext4 filesystem that stays in use while a leg fails and returns, in a user-mode-linux
// guest.
import { Guest } from '../vm/support/guest.ts';
import { describeSteps } from '../vm/support/steps.ts';

/** A command that writes 24 MiB at random offsets of a file in /mnt, and verifies the data. */
const FIO = `fio --name=x --directory=/mnt --size=24M --bsrange=512-128k --bs_unaligned=0 --rw=randwrite --ioengine=libaio \\
  --iodepth=16 --direct=1 --end_fsync=1 --verify=crc32c --verify_fatal=1 --output=/run/fio.out`;

/**
 * Creates /dev/mapper/leg over /dev/ubdc, so that the test can make that leg fail. Defines these
 * helpers:
 *
 * - `leg TARGET ARGS` replaces the leg's device-mapper table.
 * - `expect_state STATE` fails unless the mirror's JSON status contains that state.
 * - `set_auto_re_add true|false` configures automatic re-add and restarts the daemon.
 */
const FAULTY_LEG_SCRIPT = `
  modprobe dm-mod
  size=$(blockdev --getsz /dev/ubdc)
  leg() { dmsetup suspend leg; dmsetup load leg --table "0 $size $*"; dmsetup resume leg; }
  expect_state() {
    dmio status data --json > /run/status
    grep -o '"state":"'$1'"' /run/status || { cat /run/status; return 1; }
  }
  set_auto_re_add() {
    printf 're-add-delay = 2\nauto-re-add = %s\n' $1 > /etc/dmiod/dmiod.toml
    systemctl restart dmiod; await_devices
  }
  dmsetup create leg --table "0 $size linear /dev/ubdc 0"`;

describeSteps('a mounted filesystem', () => new Guest('leg-lost'), {
  steps: [
    {
      name: 'is created on a mirror with a leg that can fail',
      script: `
          ${FAULTY_LEG_SCRIPT}
          set_auto_re_add false
          dmio create data --mirror /dev/ubdb /dev/mapper/leg --assume-clean >/dev/null
          attach
          mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt
          cp -r /usr/lib/systemd /mnt; sync`,
    },
    {
      name: 'stays usable when the leg fails, and across a daemon restart',
      script: `
          leg error
          ${FIO}
          dmio status data
          expect_state degraded
          refused 10 dmio status data --check
          diff -r /usr/lib/systemd /mnt/systemd
          systemctl restart dmiod; await_devices
          expect_state degraded`,
      check: (output) => {
        expect(output).toMatch(/leg 1 +failed/);
      },
    },
    {
      name: 'gets the leg back by a manual re-add',
      script: `
          leg linear /dev/ubdc 0
          dmio leg re-add data 1
          dmio wait data --in-sync --timeout 600`,
    },
    {
      name: 'gets the leg back automatically after another failure',
      script: `
          set_auto_re_add true
          leg error
          cp -r /usr/lib/udev /mnt; sync
          expect_state degraded
          leg linear /dev/ubdc 0
          ${FIO}
          dmio wait data --in-sync --timeout 600`,
    },
    {
      name: 'has lost no data and seen no I/O error',
      script: `
          diff -r /usr/lib/udev /mnt/udev
          umount /mnt
          e2fsck -fn /dev/nbd0
          dmesg > /run/dmesg; fails grep 'nbd0.*I/O error' /run/dmesg
          in_sync data
          dmio detach data
          legs_equal /dev/ubdb /dev/mapper/leg`,
    },
  ],
  check: (console) => {
    expect(console).not.toMatch(/FAILED/);
  },
});
