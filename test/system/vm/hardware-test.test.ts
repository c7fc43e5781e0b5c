// Runs the script of docs/tasks/hardware-test.md on the disks of a guest.
import { Guest } from './support/guest.ts';

const SCRIPT = '/usr/lib/dmiod/hardware-test --size 64M --seconds 1';

let guest: Guest;
afterEach(() => guest.destroy());

it('refuses disks that are in use or hold data, and tests two disks once that is confirmed', async () => {
  guest = new Guest('hardware-test', { legBytes: 128 * 2 ** 20 });
  const { code, console } = await guest.boot(`
    cd /root
    refuses() { refused 1 ${SCRIPT} "\${@:2}" 2> /run/error; grep "$1" /run/error; }
    refuses 'same disk' /dev/ubdb /dev/ubdb
    mkfs.ext4 -q /dev/ubdc; mount /dev/ubdc /mnt
    refuses 'in use' --erase /dev/ubdc /dev/ubdb /dev/ubdc
    umount /mnt
    refuses 'add: --erase /dev/ubdc' --erase /dev/ubdb /dev/ubdb /dev/ubdc
    e2fsck -fn /dev/ubdc

    ${SCRIPT} --erase /dev/ubdc /dev/ubdb /dev/ubdc
    grep -x PASSED dmiod-hardware-test-*.txt
    grep -E '^Random read +op/s +[1-9][0-9]* +[1-9][0-9]*$' dmiod-hardware-test-*.txt
    grep 'dmiod.*was failed manually' dmiod-hardware-test-*.txt
    [ -z "$(wipefs /dev/ubdb /dev/ubdc)" ]
    rm dmiod-hardware-test-*.txt

    # A program that overwrites a disk before the first scrub stands in for a faulty disk.
    cat > /usr/local/bin/dmio <<'END'
#!/bin/sh
[ "$1" != scrub ] || dd if=/dev/urandom of=/dev/ubdc bs=1M seek=2 count=1 oflag=direct conv=nocreat status=none
exec /usr/bin/dmio "$@"
END
    chmod +x /usr/local/bin/dmio
    refused 1 ${SCRIPT} /dev/ubdb /dev/ubdc > /dev/null
    grep -qx 'FAILED in the step: Verifying load' dmiod-hardware-test-*.txt
    fails dmio status hardware-test`);
  expect(console).not.toMatch(/FAILED|EXT4-fs error/);
  expect(code).toBe(0);
});
