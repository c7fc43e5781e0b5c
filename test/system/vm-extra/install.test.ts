// Tests the scripts of `npm run install:system` and `npm run uninstall:system` in a user-mode-linux
// guest, after purging the Debian package. They run on a Node.js outside the PATH of systemd.
import { Guest } from '../vm/support/guest.ts';
import { describeSteps } from '../vm/support/steps.ts';

describeSteps('an installation from source', () => new Guest('install'), {
  prepare: (guest) => {
    guest.shareTree();
  },
  steps: [
    {
      name: 'installs the programs, man pages and units',
      script: `
          dpkg --purge dmiod
          mkdir /opt/tools; mv /usr/bin/node /opt/tools/
          PATH=/usr/local/bin:$PATH:/opt/tools
          cd /host/tree
          node scripts/install-system.js
          [ "$(type -P dmio)" = /usr/local/bin/dmio ]
          pages='share/man/man1/dmio.1 share/man/man8/dmiod.8'
          for path in bin/dmiod $pages share/bash-completion/completions/dmio; do
            [ -s /usr/local/$path ]
          done
          fails systemctl is-active dmiod
          systemctl is-enabled dmiod-monitor; systemctl is-active dmiod-monitor
          systemctl enable --now dmiod
          [ /proc/$(systemctl show -P MainPID dmiod)/exe -ef /opt/tools/node ]
          grep /usr/local/bin/dmiod /etc/systemd/system/dmiod.service`,
    },
    {
      name: 'serves a mirror, with the udev rules in effect',
      script: `
          dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean >/dev/null
          dmio attach data /dev/nbd0 --persistent
          [ /dev/dmiod/data -ef /dev/nbd0 ]
          udevadm info /dev/ubdb | grep ID_FS_TYPE=dmiod_member
          blockdev --getsize64 /dev/nbd0 > /root/size
          mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt; cp -r /usr/lib/systemd /mnt`,
    },
    {
      name: 'reinstalls under a mounted device, and keeps the configuration',
      script: `
          echo '# mine' >> /etc/dmiod/dmiod.toml
          node scripts/install-system.js >/dev/null
          grep '# mine' /etc/dmiod/dmiod.toml
          systemctl restart dmiod
          sync -f /mnt
          diff -r /usr/lib/systemd /mnt/systemd`,
    },
    {
      name: 'refuses to uninstall while a device is mounted',
      script: `
          refused 1 node scripts/uninstall-system.js
          systemctl stop dmiod
          refused 1 node scripts/uninstall-system.js
          systemctl start dmiod
          dmio attached | grep /mnt`,
    },
    {
      name: 'uninstalls, and keeps the configuration, the state and the data',
      script: `
          umount /mnt
          node scripts/uninstall-system.js
          [ ! -e /sys/block/nbd0/pid ]
          hash -r
          fails type -P dmio
          for path in /usr/local/bin/dmiod /usr/local/lib/dmiod /etc/systemd/system/dmiod.service; do [ ! -e $path ]; done
          fails ls /etc/systemd/system/*.wants/dmiod*
          fails systemctl is-active dmiod.service dmiod.socket
          [ -z "$(systemctl list-units --all --no-legend 'dmiod*')" ]
          [ -e /etc/dmiod/dmiod.toml ]
          [ -e /var/lib/dmiod ]
          legs_equal
          e2fsck -fn '/dev/ubdb?offset=1048576'`,
    },
    {
      name: 'removes the configuration and the state with --purge',
      script: `
          node scripts/uninstall-system.js --purge >/dev/null
          for path in /etc/dmiod /var/lib/dmiod /run/dmiod; do [ ! -e $path ]; done`,
    },
  ],
  check: (console) => {
    expect(console).not.toMatch(/FAILED/);
    // No script may print a stack trace.
    expect(console).not.toMatch(/^ {4}at /m);
  },
});
