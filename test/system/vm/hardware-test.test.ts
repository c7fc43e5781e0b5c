// Runs the script of docs/tasks/hardware-test.md on the disks of a guest.
import { Guest } from './support/guest.ts';
import { describeSteps } from './support/steps.ts';

const SCRIPT = '/usr/lib/dmiod/hardware-test --size 64M --seconds 1';

describeSteps('the hardware test', () => new Guest('hardware-test', { legBytes: 128 * 2 ** 20 }), {
  helpers: `
    cd /root
    refuses() { refused 1 ${SCRIPT} "\${@:2}" 2> /run/error; grep "$1" /run/error; }`,
  steps: [
    {
      name: 'refuses a disk that is named twice, is in use, or holds data without being confirmed',
      script: `
        refuses 'same disk' /dev/ubdb /dev/ubdb
        mkfs.ext4 -q /dev/ubdc; mount /dev/ubdc /mnt
        refuses 'in use' --erase /dev/ubdc /dev/ubdb /dev/ubdc
        umount /mnt
        refuses 'add: --erase /dev/ubdc' --erase /dev/ubdb /dev/ubdb /dev/ubdc
        e2fsck -fn /dev/ubdc`,
    },
    {
      name: 'reports the figures of dmiod and md with the log, and leaves the disks blank',
      script: `
        ${SCRIPT} --erase /dev/ubdc /dev/ubdb /dev/ubdc
        mv dmiod-hardware-test-*.txt report
        grep -x PASSED report
        grep -E '^Random read +op/s +[1-9][0-9]* +[1-9][0-9]*$' report
        grep 'dmiod.*was failed manually' report
        [ -z "$(wipefs /dev/ubdb /dev/ubdc)" ]`,
    },
    {
      name: 'fails if a disk corrupts data, and removes its mirror',
      script: `
        # This wrapper overwrites a part of one disk just before the first scrub.
        printf '%s\\n' '#!/bin/sh' \\
          '[ "$1" != scrub ] || dd if=/dev/urandom of=/dev/ubdc bs=1M seek=2 count=1 oflag=direct status=none' \\
          'exec /usr/bin/dmio "$@"' > /usr/local/sbin/dmio
        chmod +x /usr/local/sbin/dmio
        refused 1 ${SCRIPT} /dev/ubdb /dev/ubdc > /dev/null
        # The scrub finds the damage, unless a read has already repaired it.
        grep -qE '[1-9][0-9]* mismatch|a disk has had errors' dmiod-hardware-test-*.txt
        grep -q '^FAILED in the step' dmiod-hardware-test-*.txt
        fails dmio status hardware-test`,
    },
  ],
  check: (console) => expect(console).not.toMatch(/FAILED|EXT4-fs error/),
});
