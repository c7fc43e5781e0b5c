// Tests `dmio attach`, which connects a dmiod device to a /dev/nbdN, and `dmio detach` against the
// kernel's nbd driver in a user-mode-linux guest. /dev/ubdb and /dev/ubdc are the guest's spare
// disks.
import { Guest } from './support/guest.ts';
import { describeSteps, type Step } from './support/steps.ts';

const MIB = 2 ** 20;

const CREATE = 'dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean >/dev/null';

/** The steps that run on both kernels. Exit code 2 is a usage error, 4 is "not found", and 5 is "busy". */
const BASIC_STEPS: readonly Step[] = [
  {
    name: 'attaches a mirror, and returns the same device when asked again',
    script: `
      systemctl start dmiod
      ${CREATE}
      [ "$(dmio attach data)" = /dev/nbd100 ]
      blockdev --getsize64 /dev/nbd100 > /root/size
      dmio status data --json | grep -q "\\"name\\":\\"data\\",\\"sizeBytes\\":$(cat /root/size),"
      [ "$(cat /sys/block/nbd100/queue/logical_block_size)" = 512 ]
      dmio status data --json | grep -q '"attached":\\["/dev/nbd100"\\]'
      [ /dev/dmiod/data -ef /dev/nbd100 ]
      [ "$(dmio attach data)" = /dev/nbd100 ]`,
  },
  {
    name: 'refuses conflicting attachments, unknown names and devices other than nbd',
    script: `
      refused 5 dmio attach data /dev/nbd1
      refused 5 dmio attach data --read-only
      refused 4 dmio attach nothing
      refused 4 dmio detach /dev/nbd7
      refused 4 dmio detach nothing
      refused 2 dmio attach data /dev/sda`,
  },
  {
    name: 'carries an ext4 filesystem, and refuses to detach or remove it while it is mounted',
    script: `
      mkfs.ext4 -q /dev/nbd100
      mount /dev/nbd100 /mnt
      cp -r /usr/lib/systemd /mnt/
      dmio attached
      dmio status data
      refused 5 dmio detach data
      refused 5 dmio remove data
      diff -r /usr/lib/systemd /mnt/systemd
      umount /mnt
      e2fsck -fn /dev/nbd100`,
    check: (output) => {
      expect(output).toMatch(/attached as \/dev\/nbd100 on \/mnt/);
      expect(output).toContain('dmio: /dev/nbd100 is in use (mounted on /mnt)');
    },
  },
  {
    name: 'detaches the mirror, and leaves its legs equal',
    script: `
      dmio detach data
      [ ! -e /sys/block/nbd100/pid ]
      [ ! -L /dev/dmiod/data ]
      dmio status data --json | grep -q '"attached":\\[\\]'
      legs_equal`,
  },
  {
    name: 'attaches read-only, and reports a disconnect by another program',
    script: `
      dmio events data > /run/events; fails grep disconnected /run/events
      dmio attach data --read-only
      fails dd if=/dev/zero of=/dev/dmiod/data bs=4k count=1 oflag=direct
      mount -o ro /dev/dmiod/data /mnt
      nbd-client -d /dev/nbd100
      until grep 'another program disconnected /dev/nbd100' <(dmio events data); do sleep 0.2; done
      umount /mnt
      while [ -L /dev/dmiod/data ]; do dmio attached; done
      [ "$(dmio events data | grep -c disconnected)" = 1 ]`,
  },
  {
    name: 'reports a disconnect whose NBD_CMD_DISC the daemon has not received',
    script: `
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
      dmesg --clear`,
  },
];

// Debian 12's kernel runs three times slower than the default guest kernel, so it gets only the basic steps.
describeSteps(
  'dmio attach on the Debian 12 kernel',
  () => new Guest('attach-debian-12', { kernel: 'debian 12' }),
  {
    steps: [
      ...BASIC_STEPS,
      {
        name: 'runs with watermark boosting turned off',
        script: `grep -x 0 /proc/sys/vm/watermark_boost_factor`,
      },
    ],
  },
);

describeSteps('dmio attach', () => new Guest('attach'), {
  steps: [
    ...BASIC_STEPS,
    {
      name: 'unmounts despite a sandboxed service, but not under a container that uses the filesystem',
      script: `
          mount "$(dmio attach data)" /mnt
          systemd-run -q --unit=sandboxed -p Type=exec -p ProtectSystem=strict -p ReadWritePaths=/mnt sleep infinity
          systemd-run -q --unit=container -p Type=exec -p BindPaths=/mnt:/srv sleep infinity
          refused 5 dmio detach data --unmount 2> /run/refusal
          grep "namespace, by process $(systemctl show -P MainPID container) (sleep)\\. " /run/refusal
          mountpoint /mnt
          systemctl stop container
          dmio detach data --unmount
          systemctl stop sandboxed`,
    },
    {
      name: 'causes no read errors by detaching',
      script: `
          dmio attach data
          udevadm settle
          # The kernel keeps the size of a detached device while it is open, so any probe by udev would fail.
          exec 8< /dev/nbd100
          dmio detach data
          udevadm settle
          exec 8<&-
          dmesg > /run/dmesg; fails grep 'I/O error' /run/dmesg`,
    },
    {
      name: 'attaches to a chosen device with two connections',
      script: `
          dmio attach data /dev/nbd3 --connections 2
          mount /dev/nbd3 /mnt
          umount /mnt
          nbd-client -d /dev/nbd3
          dmio attached`,
    },
    {
      name: 'lists a manual attachment, and refuses to change it',
      script: `
          nbd-client -unix /run/dmiod/nbd.sock -N data /dev/nbd2
          dmio attached
          dmio attached --json | grep '"byHand":true'
          refused 5 dmio attach data
          refused 5 dmio detach data
          refused 5 dmio detach /dev/nbd2
          nbd-client -d /dev/nbd2`,
      check: (output) => {
        expect(output).toMatch(/\/dev\/nbd2 +data \(attached manually\)/);
        expect(output).toMatch(/To detach it, run:\s+\S+ +nbd-client -d \/dev\/nbd2/);
      },
    },
    {
      name: 'refuses to detach a device that is used for swap',
      script: `
          dmio attach data
          mkswap /dev/nbd100 >/dev/null
          swapon /dev/nbd100
          refused 5 dmio detach data
          swapoff /dev/nbd100
          dmio detach data`,
      check: (output) => {
        expect(output).toContain('dmio: /dev/nbd100 is in use (swap on /dev/nbd100)');
      },
    },
    {
      name: 'fails I/O while the daemon is gone beyond the dead timeout, and reports that afterward',
      script: `
          dmio attach data --timeout 2 --dead-timeout 5
          [ "$(cat /proc/$(systemctl show -P MainPID dmiod)/oom_score_adj)" = -1000 ]
          systemctl stop dmiod.socket dmiod
          fails dd if=/dev/nbd100 iflag=direct of=/dev/null bs=4k count=1
          systemctl start dmiod
          until dd if=/dev/nbd100 iflag=direct of=/dev/null bs=4k count=1; do sleep 0.2; done
          refused 15 dmio status --check
          dmio acknowledge data | grep 'I/O on the attached device has failed'
          dmio status --check
          dmio detach data`,
      check: (output) => {
        expect(output).toMatch(/Input\/output error/);
      },
    },
    {
      name: 'keeps I/O waiting while the mirror is suspended for three times the dead timeout',
      script: `
          dmio attach data --timeout 1 --dead-timeout 2
          dmio suspend data
          dd if=/dev/nbd100 iflag=direct of=/dev/null bs=4k count=1 & reader=$!
          sleep 6
          dmio resume data
          wait $reader
          dmio detach data`,
    },
    {
      name: "passes doctor's checks of the I/O flusher and of memory protection",
      script: `dmio doctor`,
      check: (output) => {
        expect(output).toMatch(/ok +I\/O flusher/);
        expect(output).toMatch(/ok +memory protection/);
      },
    },
    {
      name: 'reports a missing nbd module',
      script: `
          # Retry, because a process that probed the detached device may still have it open.
          for i in $(seq 50); do rmmod nbd && break; sleep 0.2; done
          [ ! -e /sys/module/nbd ]
          refused 1 dmio attach data
          dmio doctor --json > /run/doctor; grep -o '"nbd module","verdict":"warn"' /run/doctor
          modprobe nbd`,
      check: (output) => {
        expect(output).toMatch(/the nbd kernel module is not loaded\. .*modprobe nbd/);
      },
    },
    {
      name: 'reports a missing nbd-client',
      script: `
          client=$(type -P nbd-client)
          mv $client /root/
          refused 1 dmio attach data
          dmio doctor --json > /run/doctor; grep -o '"nbd-client","verdict":"bad"' /run/doctor
          mv /root/nbd-client $client`,
      check: (output) => {
        expect(output).toMatch(/nbd-client is not installed\. .*\s+.*apt-get install/);
      },
    },
    {
      name: 'reports a missing CAP_SYS_ADMIN',
      script: `
          mkdir -p /run/systemd/system/dmiod.service.d
          printf '[Service]\\nCapabilityBoundingSet=~CAP_SYS_ADMIN\\n' > /run/systemd/system/dmiod.service.d/capabilities.conf
          systemctl daemon-reload; systemctl restart dmiod
          refused 1 dmio attach data
          rm /run/systemd/system/dmiod.service.d/capabilities.conf
          systemctl daemon-reload; systemctl restart dmiod
          dmio attach data
          dmio detach data
          dmio remove data`,
      check: (output) => {
        expect(output).toMatch(/require CAP_SYS_ADMIN\. Run dmiod as root/);
      },
    },
  ],
  check: (console) => {
    expect(console).toContain('no devices are attached');
  },
});

describeSteps('a mounted device', () => new Guest('grow'), {
  steps: [
    {
      name: 'grows together with its filesystem',
      script: `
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
          dd if=/dev/urandom of=/mnt/filler bs=1M count=44 conv=fsync status=none`,
    },
    {
      name: 'keeps its new size and its data across a daemon restart',
      script: `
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
          dmio remove data`,
    },
  ],
});
