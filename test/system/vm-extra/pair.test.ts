// Tests volumes under a mounted filesystem, in a user-mode-linux guest. A second daemon in the guest
// stands in for the other host. test/system/cluster cannot cover a mounted filesystem because it has no
// nbd driver.
import { findDocumented } from '../qemu/documented.ts';
import { Guest } from '../vm/support/guest.ts';
import { describeSteps } from '../vm/support/steps.ts';

/**
 * A stand-in for the parts of ocf-shellfuncs that the agent uses. Debian's resource-agents package
 * would pull Python and Perl into the guest.
 */
const SHELL_FUNCTIONS = `
OCF_SUCCESS=0 OCF_ERR_GENERIC=1 OCF_ERR_INSTALLED=5 OCF_ERR_CONFIGURED=6 OCF_NOT_RUNNING=7 HA_RSCTMP=/run
have_binary() { command -v "$1" >/dev/null; }
ocf_exit_reason() { echo "$2" >&2; }
ocf_log() { echo "$2" >&2; }
ocf_is_probe() { false; }`;

/** Starts the second daemon, and creates the volume "data" on two disks. */
const CREATE_VOLUME = `
    other() { dmio --control /run/other/control.sock "$@"; }
    (umask 077; echo ${'5a'.repeat(32)} > /etc/dmiod/peers.key)
    cat > /etc/dmiod/dmiod.toml <<END
[peers]
hosts = { $(uname -n) = "127.0.0.1", other = "127.0.0.2" }
key-file = "/etc/dmiod/peers.key"
directory = "/srv/dmiod"
END
    systemctl restart dmiod
    mkdir /run/other
    systemd-run --unit=other dmiod --host-name other --control /run/other/control.sock \\
      --listen unix:/run/other/nbd.sock --state-dir /run/other/state
    until other ls; do sleep 1; done
    dmio create disk --linear /dev/ubdb
    other create disk --linear /dev/ubdc
    dmio create data --on $(uname -n)/disk other/disk --size 64M`;

// The script calls the resource agent (systemd/pair/device) in place of Pacemaker.
describeSteps('the resource agent', () => new Guest('pair'), {
  steps: [
    {
      name: 'has a volume on two daemons to manage',
      script: CREATE_VOLUME,
    },
    {
      name: 'attaches the device',
      script: `
          cat > /run/ocf-shellfuncs <<'END'${SHELL_FUNCTIONS}
stonith_admin() { cat /run/fencings; }
END
          touch /run/fencings
          agent() {
            OCF_FUNCTIONS_DIR=/run OCF_RESKEY_name=data OCF_RESKEY_attach=/dev/nbd0 /usr/lib/ocf/resource.d/dmiod/device $1
          }
          dmio wait data --in-sync
          other move data
          agent start
          agent monitor
          mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt`,
    },
    {
      name: 'keeps I/O suspended beyond the nbd timeout while the peer is dead but not fenced',
      script: `
          systemctl kill --signal=KILL other
          { cp -r /usr/lib/udev /mnt; sync; } &
          until dmio --json status data | grep '"state":"suspended"'; do sleep 1; done
          timeouts() { dmesg | grep -c 'nbd0.*timed out' || true; }
          before=$(timeouts)
          while [ $(timeouts) = $before ]; do sleep 1; done
          agent monitor
          kill -0 $!`,
    },
    {
      name: 'lets I/O continue once the peer is fenced',
      script: `
          echo "<fence_event action=\\"off\\" target=\\"other\\" status=\\"success\\" completed=\\"$(date -Iseconds)\\"/>" > /run/fencings
          agent monitor
          wait $!`,
      check: (output) => {
        expect(output).toMatch(/data continues on \S+ without other/);
      },
    },
    {
      name: 'refuses to stop while the filesystem is mounted, and leaves it intact',
      script: `
          umount /mnt; mount /dev/nbd0 /mnt
          diff -r /usr/lib/udev /mnt/udev
          refused 1 agent stop
          umount /mnt
          e2fsck -fn /dev/nbd0
          dmesg > /run/dmesg; fails grep 'nbd0.*I/O error' /run/dmesg
          agent stop
          [ ! -e /sys/block/nbd0/pid ]
          refused 7 agent monitor`,
    },
  ],
});

describe('a host of a volume', () => {
  let guest: Guest;
  afterEach(() => guest.destroy());

  it('keeps a filesystem mounted while its mirror moves to another daemon and back', async () => {
    guest = new Guest('pair-move');
    const { code, console } = await guest.boot(`${CREATE_VOLUME}
    dmio attach data /dev/nbd0
    mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt
    until [ -e /run/stop ]; do rm -rf /mnt/udev; cp -r /usr/lib/udev /mnt; sync; done &
    other move data
    cp -r /usr/lib/udev /mnt/forwarded; sync
    dmio move data
    touch /run/stop; wait $!
    umount /mnt; e2fsck -fn /dev/nbd0; mount /dev/nbd0 /mnt
    diff -r /usr/lib/udev /mnt/udev; diff -r /usr/lib/udev /mnt/forwarded
    umount /mnt
    dmesg > /run/dmesg; fails grep 'nbd0.*I/O error' /run/dmesg
    dmio detach data; other remove data; dmio remove data`);
    expect(console).toContain('data: now served by');
    expect(code).toBe(0);
  });

  it('fails the I/O of a mounted filesystem whose volume was taken over while its daemon was down', async () => {
    guest = new Guest('pair-taken-over');
    const { code, console } = await guest.boot(`${CREATE_VOLUME}
    dmio wait data --in-sync
    dmio attach data /dev/nbd0
    mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt
    mkdir -p /run/systemd/system/dmiod.service.d
    printf '[Service]\\nExecStartPre=sh -c "until [ -e /run/go ]; do sleep 1; done"\\nTimeoutStartSec=infinity\\n' > /run/systemd/system/dmiod.service.d/slow.conf
    systemctl daemon-reload
    systemctl kill --signal=KILL dmiod
    other failover $(uname -n)
    touch /run/go
    until dmio --json status data | grep '"role":"forward"'; do sleep 1; done
    fails dd if=/dev/zero of=/mnt/file count=1 conv=fsync
    umount /mnt
    dmio status data`);
    expect(console).toContain('I/O on the attached device has failed');
    expect(code).toBe(0);
  });

  // The other host outlives the guest's shutdown. network.service cuts the link, and then acts as the
  // other host's guest. A device that is attached at boot makes dmiod stop after that.
  it('leaves its peer before the network stops, although a device is attached at boot', async () => {
    guest = new Guest('pair-shutdown');
    const { code, console } = await guest.boot(
      `other() { dmio --control /run/other/control.sock "$@"; }
    if [ ! -e /host/rebooted ]; then
      (umask 077; echo ${'5a'.repeat(32)} > /etc/dmiod/peers.key)
      cat > /etc/dmiod/dmiod.toml <<END
[peers]
hosts = { $(uname -n) = "127.0.0.1", other = "127.0.0.2" }
key-file = "/etc/dmiod/peers.key"
directory = "/srv/dmiod"
END
      cat > /root/stop-network <<END
ip link set lo down
timeout 60 nbdcopy --flush /usr/bin/perl 'nbd+unix:///theirs?socket=/run/other/nbd.sock' && echo PEER WROTE
mountpoint -q /mnt || echo VOLUME UNMOUNTED
END
      cat > /etc/systemd/system/network.service <<END
[Unit]
Wants=network.target
Before=network.target
[Service]
RemainAfterExit=yes
ExecStart=true
ExecStop=sh /root/stop-network
StandardOutput=tty
[Install]
WantedBy=multi-user.target
END
      systemctl enable network
      dmio create local --linear /dev/ubdb
      dmio attach local --persistent
      touch /host/rebooted
      systemctl --no-block reboot
      sleep infinity
    fi
    mkdir /run/other
    sed s,/srv/dmiod,/srv/other, /etc/dmiod/dmiod.toml > /run/other/dmiod.toml
    systemd-run --unit=other --property=DefaultDependencies=no dmiod --host-name other --config /run/other/dmiod.toml \\
      --control /run/other/control.sock --listen unix:/run/other/nbd.sock --state-dir /run/other/state
    until other ls; do sleep 1; done
    other create theirs --on other $(uname -n) --size 32M
    dmio create ours --on $(uname -n) other --size 32M
    dmio attach ours; mkfs.ext4 -q /dev/dmiod/ours; mount /dev/dmiod/ours /mnt; cp /usr/bin/perl /mnt`,
      { orderly: true },
    );
    expect(console).toMatch(/^PEER WROTE\s[^]*^VOLUME UNMOUNTED/m);
    expect(console).not.toMatch(/I\/O error|ordering cycle/);
    expect(code).toBe(0);
  });

  it("gives libvirt's user only its volume after the documented setup", async () => {
    const page = ['setup/two-hosts.md'];
    const listCommands = (heading: string): string =>
      [...findDocumented(new RegExp(`# ${heading}\n[^]*?\n#`), page).matchAll(/^both\$ +(.*)/gm)]
        .map(([, command]) => command)
        .join('\n');
    guest = new Guest('pair-permissions');
    const { code } = await guest.boot(`
    other() { dmio --control /run/other/control.sock "$@"; }
    as_qemu() { setpriv --reuid libvirt-qemu --regid libvirt-qemu --init-groups "$@"; }
    uri() { echo "nbd+unix:///$1?socket=/run/dmiod/nbd.sock"; }
    useradd --system --user-group libvirt-qemu
    printf '[Service]\\nExecStart=true\\n' > /etc/systemd/system/libvirtd.service
    (umask 077; openssl rand -hex 32 > /etc/dmiod/peers.key)
    sed "s/node-a/$(uname -n)/; s/192.0.2/127.0.0/g" > /etc/dmiod/dmiod.toml <<END
${findDocumented(/(?<=```toml\n)[^`]*/, page)}
END
    systemctl restart dmiod
    mkdir /run/other
    sed s,/srv/dmiod,/srv/other, /etc/dmiod/dmiod.toml > /run/other/dmiod.toml
    systemd-run --unit=other dmiod --host-name node-b --config /run/other/dmiod.toml \\
      --control /run/other/control.sock --listen unix:/run/other/nbd.sock --state-dir /run/other/state
    until other ls; do sleep 1; done
    ${listCommands('Set up libvirt')}
    dmio create vm1 --on $(uname -n) node-b --size 32M --snapshot-space 16M
    dmio create local --mirror /srv/a.img /srv/b.img --size 32M
    dmio snapshot create vm1@old
    ${listCommands('Give the volume to libvirt')}
    until as_qemu nbdinfo --can write $(uri vm1); do sleep 1; done
    for name in local vm1.leg vm1@old; do
      nbdinfo --size $(uri $name)
      fails as_qemu nbdinfo --size $(uri $name)
    done
    fails as_qemu dmio ls
    for path in /run/dmiod/{control.sock,control.sock.peer,status.sock} /srv/dmiod/vm1.img /srv/a.img /etc/dmiod/peers.key; do
      [ -e $path ]
      fails as_qemu test -r $path -o -w $path
    done`);
    expect(code).toBe(0);
  });
});
