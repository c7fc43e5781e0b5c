// Tests that I/O on a mirror attached as /dev/nbd0 pauses instead of failing while the daemon is
// down. fio writes and verifies a file on ext4 in a user-mode-linux guest.
import { Guest } from '../vm/support/guest.ts';
import { LOAD_SCRIPT } from '../vm/support/load.ts';

let guest: Guest;
afterEach(() => guest.destroy());

/** How often the daemon is killed. */
const KILLS = 20;

/** Freezes the daemon with SIGSTOP, and checks that the systemd watchdog kills and restarts it. */
const FREEZE_SCRIPT = `
    mkdir -p /run/systemd/system/dmiod.service.d
    printf '[Service]\\nWatchdogSec=20\\nTimeoutAbortSec=2\\n' > /run/systemd/system/dmiod.service.d/watchdog.conf
    systemctl daemon-reload; systemctl restart dmiod
    old=$(systemctl show -P MainPID dmiod)
    kill -STOP $old
    until pid=$(systemctl show -P MainPID dmiod); [ $pid != 0 ] && [ $pid != $old ]; do sleep 0.5; done
    journalctl -u dmiod -o cat --no-pager > /run/dmiod.log; grep -i 'watchdog timeout' /run/dmiod.log
    rm /run/systemd/system/dmiod.service.d/watchdog.conf
    systemctl daemon-reload; systemctl restart dmiod`;

it(`causes no I/O error on ext4 during two restarts, ${KILLS} SIGKILLs and a daemon hang`, async () => {
  guest = new Guest('restart');
  const { code, console } = await guest.boot(`${LOAD_SCRIPT}
    systemctl start dmiod
    dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean >/dev/null
    attach --timeout 2
    mkfs.ext4 -q /dev/nbd0
    mount /dev/nbd0 /mnt
    load /mnt/file & fio=$!
    has_reconnected() {
      pid=$(systemctl show -P MainPID dmiod)
      [ $pid != 0 ] && [ $pid != $old ] &&
        [ "$(journalctl _PID=$pid -o cat | grep -c 'reconnected the nbd device')" != 0 ]
    }
    for i in $(seq 2); do sleep 1; systemctl restart dmiod; echo "restarted $i times"; done
    [ "$(dmio attached --json | grep -o '"connections":1')" = '"connections":1' ]
    for i in $(seq ${KILLS}); do
      sleep 1
      old=$(systemctl show -P MainPID dmiod)
      kill -9 $old
      until has_reconnected; do sleep 0.5; done
      echo "killed $i times"
    done
    sleep 1
    ${FREEZE_SCRIPT}
    sleep 1
    touch /run/stop; wait $fio
    umount /mnt
    e2fsck -fn /dev/nbd0
    dmesg > /run/dmesg; fails grep -i 'i/o error' /run/dmesg
    dmio wait data --in-sync --timeout 600
    dmio detach data
    sync; legs_equal`);
  expect(console).not.toContain('FAILED');
  expect(console).not.toMatch(/EXT4-fs error|Aborting journal/);
  expect(code).toBe(0);
});
