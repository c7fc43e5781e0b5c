// Tests that I/O on a mirror attached as /dev/nbd0 pauses instead of failing while the daemon is
// down. fio writes and verifies a file on ext4 in a user-mode-linux guest.
import { Guest } from '../vm/support/guest.ts';
import { LOAD_SCRIPT } from '../vm/support/load.ts';
import { describeSteps } from '../vm/support/steps.ts';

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

describeSteps('a busy ext4 filesystem', () => new Guest('restart'), {
  helpers: LOAD_SCRIPT,
  steps: [
    {
      name: 'is created on a mirror with a short nbd timeout',
      script: `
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
          }`,
    },
    {
      name: 'stays attached during two restarts of the daemon',
      script: `
          for i in $(seq 2); do sleep 1; systemctl restart dmiod; echo "restarted $i times"; done
          [ "$(dmio attached --json | grep -o '"connections":1')" = '"connections":1' ]`,
    },
    {
      name: `is reconnected after each of ${KILLS} SIGKILLs`,
      script: `
          for i in $(seq ${KILLS}); do
            sleep 1
            old=$(systemctl show -P MainPID dmiod)
            kill -9 $old
            until has_reconnected; do sleep 0.5; done
            echo "killed $i times"
          done
          sleep 1`,
    },
    {
      name: 'stays attached while the watchdog replaces a hung daemon',
      script: `
          ${FREEZE_SCRIPT}
          sleep 1`,
    },
    {
      name: 'has lost no data and seen no I/O error',
      script: `
          touch /run/stop; wait $fio
          umount /mnt
          e2fsck -fn /dev/nbd0
          dmesg > /run/dmesg; fails grep -i 'i/o error' /run/dmesg
          dmio wait data --in-sync --timeout 600
          dmio detach data
          sync; legs_equal`,
    },
  ],
  check: (console) => {
    expect(console).not.toMatch(/FAILED|EXT4-fs error|Aborting journal/);
  },
});
