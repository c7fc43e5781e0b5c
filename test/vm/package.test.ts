// Tests removal, reinstallation and purge of the Debian package in a user-mode-linux guest.
//
// The script ends by failing a leg, and checks that the installed daemon reports the failure in its
// events, to the journal (with the MESSAGE_ID of `leg-failed`) and in the unit's status text.
//
// The script stops at the first failed command. `attach` attaches the mirror `data` as /dev/nbd0,
// `fails COMMAND` requires a failure, `refused CODE COMMAND` requires that exit code, and
// `legs_equal` compares the legs' data.
import { Guest } from './support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

it('refuses removal while mounted, keeps the data across a purge, and reports events after reinstallation', async () => {
  guest = new Guest('package');
  guest.sharePackage();
  const { code, console } = await guest.boot(`
    export DEBIAN_FRONTEND=noninteractive
    /usr/lib/dmiod/node --version | grep '^v24\\.'
    dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean >/dev/null
    attach
    mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt; echo kept > /mnt/file
    refused 1 dpkg --remove dmiod
    systemctl stop dmiod
    refused 1 dpkg --remove dmiod
    systemctl start dmiod
    cat /mnt/file; umount /mnt
    echo '# mine' >> /etc/dmiod/dmiod.toml
    systemctl enable dmiod-attach@data
    dpkg -i /host/dmiod.deb
    grep '# mine' /etc/dmiod/dmiod.toml
    dpkg --remove dmiod
    [ ! -e /sys/block/nbd0/pid ]
    fails systemctl is-active dmiod.service
    dpkg -i /host/dmiod.deb
    systemctl is-active dmiod.service
    dmio status data --check
    dpkg --purge dmiod
    for path in /etc/dmiod /var/lib/dmiod /run/dmiod /usr/lib/dmiod /usr/bin/dmio; do [ ! -e $path ]; done
    fails systemctl is-active dmiod.service
    fails ls /etc/systemd/system/*.wants/dmiod*
    legs_equal
    dpkg -i /host/dmiod.deb
    systemctl is-active dmiod.service
    dmio create again --mirror /dev/ubdb /dev/ubdc --assume-clean --force >/dev/null
    dmio attach again /dev/nbd0; mount /dev/nbd0 /mnt; grep kept /mnt/file
    dmio status again | grep -o '/dev/nbd0 on /mnt'
    umount /mnt
    journalctl MESSAGE_ID=6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a01 -o cat --no-pager | tee /run/ids; [ ! -s /run/ids ]
    systemctl restart dmiod
    dmio leg fail again 1
    dmio --json events again | grep '"kind":"leg-failed"'
    journalctl MESSAGE_ID=6f2f8f2d4b5d4a0d9c5d3f0c8f6b1a01 DMIOD_DEVICE=again -o cat --no-pager | grep failed
    until systemctl show -P StatusText dmiod | grep 'again is DEGRADED'; do sleep 0.2; done
    dmio detach again
  `);
  expect(console).not.toContain('FAILED');
  expect(code).toBe(0);
});
