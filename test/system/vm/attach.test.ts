// Tests `dmio attach`, which connects a dmiod device to a /dev/nbdN, and `dmio detach` against the
// kernel's nbd driver in a user-mode-linux guest. /dev/ubdb and /dev/ubdc are the guest's spare
// disks.
import { Guest } from './support/guest.ts';

const MIB = 2 ** 20;

let guest: Guest;
afterEach(() => guest.destroy());

const CREATE = 'dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean >/dev/null';

/**
 * Creates a mirror, attaches it, uses an ext4 filesystem on it and detaches it. Also checks the
 * exit codes of invalid commands: 2 is a usage error, 4 is "not found", and 5 is "busy" or "already
 * exists".
 */
const ATTACH_SCRIPT = `
    systemctl start dmiod
    ${CREATE}
    [ "$(dmio attach data)" = /dev/nbd100 ]
    blockdev --getsize64 /dev/nbd100 > /root/size
    dmio status data --json | grep -q "\\"name\\":\\"data\\",\\"sizeBytes\\":$(cat /root/size),"
    [ "$(cat /sys/block/nbd100/queue/logical_block_size)" = 512 ]
    dmio status data --json | grep -q '"attached":\\["/dev/nbd100"\\]'
    [ /dev/dmiod/data -ef /dev/nbd100 ]
    [ "$(dmio attach data)" = /dev/nbd100 ]
    refused 5 dmio attach data /dev/nbd1
    refused 5 dmio attach data --read-only
    refused 4 dmio attach nothing
    refused 4 dmio detach /dev/nbd7
    refused 4 dmio detach nothing
    refused 2 dmio attach data /dev/sda
    mkfs.ext4 -q /dev/nbd100
    mount /dev/nbd100 /mnt
    cp -r /usr/lib/systemd /mnt/
    dmio attached
    dmio status data
    refused 5 dmio detach data
    refused 5 dmio remove data
    diff -r /usr/lib/systemd /mnt/systemd
    umount /mnt
    e2fsck -fn /dev/nbd100
    dmio detach data
    [ ! -e /sys/block/nbd100/pid ]
    [ ! -L /dev/dmiod/data ]
    dmio status data --json | grep -q '"attached":\\[\\]'
    legs_equal
    echo READ-ONLY, AND A DISCONNECT BY ANOTHER PROGRAM
    dmio events data > /run/events; fails grep disconnected /run/events
    dmio attach data --read-only
    fails dd if=/dev/zero of=/dev/dmiod/data bs=4k count=1 oflag=direct
    mount -o ro /dev/dmiod/data /mnt
    nbd-client -d /dev/nbd100
    until grep 'another program disconnected /dev/nbd100' <(dmio events data); do sleep 0.2; done
    umount /mnt
    while [ -L /dev/dmiod/data ]; do dmio attached; done
    [ "$(dmio events data | grep -c disconnected)" = 1 ]
    echo A DISCONNECT WHOSE NBD_CMD_DISC THE DAEMON DOES NOT RECEIVE
    dmio attach data --read-only
    mount -o ro /dev/dmiod/data /mnt
    systemctl stop dmiod.socket dmiod
    nbd-client -d /dev/nbd100
    dmesg --clear
    systemctl start dmiod
    until grep 'cannot reconfigure' <(dmesg); do sleep 0.2; done
    refused 5 dmio attach data --read-only
    dmio status --json | grep -q attachment-disconnected
    [ "$(dmio events data | grep -c disconnected)" = 2 ]
    umount /mnt
    while [ -L /dev/dmiod/data ]; do sleep 0.2; done
    [ "$(dmesg | grep -c 'cannot reconfigure')" = 1 ]
    # Discard the messages about any reads that the disconnect interrupted.
    dmesg --clear
`;

// Debian 12's kernel runs three times slower than the default guest kernel, so only this test uses
// it.
it('attaches, mounts and detaches a mirror on the Debian 12 kernel', async () => {
  guest = new Guest('attach-debian-12', { kernel: 'debian 12' });
  const { code, console } = await guest.boot(`${ATTACH_SCRIPT}
    grep -x 0 /proc/sys/vm/watermark_boost_factor`);
  expect(console).toMatch(/attached as \/dev\/nbd100 on \/mnt/);
  expect(code).toBe(0);
});

it('attaches, mounts and detaches a mirror, and reports a missing daemon, module, client or capability', async () => {
  guest = new Guest('attach');
  const { code, console } = await guest.boot(`${ATTACH_SCRIPT}
    echo OTHER MOUNT NAMESPACES
    mount "$(dmio attach data)" /mnt
    systemd-run -q --unit=sandboxed -p Type=exec -p ProtectSystem=strict -p ReadWritePaths=/mnt sleep infinity
    systemd-run -q --unit=container -p Type=exec -p BindPaths=/mnt:/srv sleep infinity
    refused 5 dmio detach data --unmount 2> /run/refusal
    grep "namespace, by process $(systemctl show -P MainPID container) (sleep)\\. " /run/refusal
    mountpoint /mnt
    systemctl stop container
    dmio detach data --unmount
    systemctl stop sandboxed
    echo DETACH CAUSES NO READ ERRORS
    dmio attach data
    udevadm settle
    # The kernel keeps the size of a detached device while it is open, so any probe by udev would fail.
    exec 8< /dev/nbd100
    dmio detach data
    udevadm settle
    exec 8<&-
    dmesg > /run/dmesg; fails grep 'I/O error' /run/dmesg
    dmio attach data /dev/nbd3 --connections 2
    mount /dev/nbd3 /mnt
    umount /mnt
    nbd-client -d /dev/nbd3
    dmio attached
    nbd-client -unix /run/dmiod/nbd.sock -N data /dev/nbd2
    dmio attached
    dmio attached --json | grep '"byHand":true'
    refused 5 dmio attach data
    refused 5 dmio detach data
    refused 5 dmio detach /dev/nbd2
    nbd-client -d /dev/nbd2
    dmio attach data
    mkswap /dev/nbd100 >/dev/null
    swapon /dev/nbd100
    refused 5 dmio detach data
    swapoff /dev/nbd100
    dmio detach data
    echo WITHOUT THE DAEMON
    dmio attach data --timeout 2 --dead-timeout 5
    [ "$(cat /proc/$(systemctl show -P MainPID dmiod)/oom_score_adj)" = -1000 ]
    systemctl stop dmiod.socket dmiod
    fails dd if=/dev/nbd100 iflag=direct of=/dev/null bs=4k count=1
    systemctl start dmiod
    until dd if=/dev/nbd100 iflag=direct of=/dev/null bs=4k count=1; do sleep 0.2; done
    refused 15 dmio status --check
    dmio acknowledge data | grep 'I/O on the attached device has failed'
    dmio status --check
    dmio detach data
    echo SUSPENDED FOR THREE TIMES THE DEAD TIMEOUT
    dmio attach data --timeout 1 --dead-timeout 2
    dmio suspend data
    dd if=/dev/nbd100 iflag=direct of=/dev/null bs=4k count=1 & reader=$!
    sleep 6
    dmio resume data
    wait $reader
    dmio detach data
    dmio doctor
    echo WITHOUT THE MODULE
    # Retry, because a process that probed the detached device may still have it open.
    for i in $(seq 50); do rmmod nbd && break; sleep 0.2; done
    [ ! -e /sys/module/nbd ]
    refused 1 dmio attach data
    dmio doctor --json > /run/doctor; grep -o '"nbd module","verdict":"warn"' /run/doctor
    modprobe nbd
    echo WITHOUT THE CLIENT
    client=$(type -P nbd-client)
    mv $client /root/
    refused 1 dmio attach data
    dmio doctor --json > /run/doctor; grep -o '"nbd-client","verdict":"bad"' /run/doctor
    mv /root/nbd-client $client
    echo WITHOUT CAP_SYS_ADMIN
    mkdir -p /run/systemd/system/dmiod.service.d
    printf '[Service]\\nCapabilityBoundingSet=~CAP_SYS_ADMIN\\n' > /run/systemd/system/dmiod.service.d/capabilities.conf
    systemctl daemon-reload; systemctl restart dmiod
    refused 1 dmio attach data
    rm /run/systemd/system/dmiod.service.d/capabilities.conf
    systemctl daemon-reload; systemctl restart dmiod
    dmio attach data
    dmio detach data
    dmio remove data
  `);
  expect(console).toMatch(/WITHOUT THE DAEMON[^]*Input\/output error/);
  expect(console).toMatch(
    /WITHOUT THE MODULE[^]*the nbd kernel module is not loaded\. .*modprobe nbd/,
  );
  expect(console).toMatch(
    /WITHOUT THE CLIENT[^]*nbd-client is not installed\. .*\s+.*apt-get install/,
  );
  expect(console).toMatch(/WITHOUT CAP_SYS_ADMIN[^]*require CAP_SYS_ADMIN\. Run dmiod as root/);
  expect(console).toContain('dmio: /dev/nbd100 is in use (mounted on /mnt)');
  expect(console).toMatch(/\/dev\/nbd2 +data \(attached manually\)/);
  expect(console).toMatch(/To detach it, run:\s+\S+ +nbd-client -d \/dev\/nbd2/);
  expect(console).toContain('dmio: /dev/nbd100 is in use (swap on /dev/nbd100)');
  expect(console).toMatch(/attached as \/dev\/nbd100 on \/mnt/);
  expect(console).toContain('no devices are attached');
  expect(console).toMatch(/ok +I\/O flusher/);
  expect(console).toMatch(/ok +memory protection/);
  expect(code).toBe(0);
});

it('grows a mounted device, and keeps the new size across a daemon restart', async () => {
  guest = new Guest('grow');
  const { code } = await guest.boot(`
    systemctl start dmiod
    truncate -s 32M /srv/a.img /srv/b.img
    dmio create data --mirror /srv/a.img /srv/b.img --assume-clean >/dev/null
    [ "$(dmio attach data)" = /dev/nbd100 ]
    mkfs.ext4 -q /dev/nbd100
    mount /dev/nbd100 /mnt
    cp /usr/bin/bash /mnt/
    [ "$(blockdev --getsize64 /dev/nbd100)" = ${32 * MIB} ]
    dmio resize data 64M
    [ "$(blockdev --getsize64 /dev/nbd100)" = ${64 * MIB} ]
    dmio attached --json | grep '"sizeBytes":${64 * MIB}'
    resize2fs /dev/nbd100
    dd if=/dev/urandom of=/mnt/filler bs=1M count=44 conv=fsync status=none
    systemctl restart dmiod
    [ "$(blockdev --getsize64 /dev/nbd100)" = ${64 * MIB} ]
    echo 3 > /proc/sys/vm/drop_caches
    cmp /usr/bin/bash /mnt/bash
    sha256sum /mnt/filler > /run/sum
    umount /mnt
    e2fsck -fn /dev/nbd100
    mount /dev/nbd100 /mnt
    sha256sum -c /run/sum
    umount /mnt
    dmio detach data
    cmp -n 64M /srv/a.img /srv/b.img
    dmio remove data
  `);
  expect(code).toBe(0);
});
