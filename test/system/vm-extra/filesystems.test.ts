// Tests that the status reports a filesystem that has failed without an I/O error, and a mirror that the
// host expects but the daemon does not know. The signs of a failed filesystem depend on the kernel.
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

const FAILED_FILESYSTEMS = `
  recover() {
    refused 15 dmio status --check
    eval "$(dmio status --json | jq -r '.devices[0].conditions[] | select(.code == "filesystem-failed") | .command')"
    mountpoint /mnt; touch /mnt/file
    dmio status --check
  }
  dmio create data --mirror /dev/ubd[bc] --assume-clean
  attach

  mkfs.ext4 -q -e remount-ro /dev/nbd0
  printf '%s\\n' 'mkdir broken' 'clri broken' | debugfs -w /dev/nbd0
  mount /dev/nbd0 /mnt
  mount -o remount,ro /mnt; dmio status --check; mount -o remount,rw /mnt
  fails ls /mnt/broken; fails touch /mnt/file
  systemctl restart dmiod; dmio wait data --in-sync
  while dmio status --check; [ $? = 11 ]; do sleep 0.2; done
  mount -o bind,ro /mnt/lost+found /srv
  recover
  fails touch /srv/file
  umount /srv
  umount /mnt; mount /dev/nbd0 /srv; mount --bind /srv /mnt; mount -o remount,ro /srv
  recover
  fails touch /srv/file
  umount /srv
  xfs_io -x -c shutdown /mnt
  recover
  umount /mnt

  mkfs.xfs -qf /dev/nbd0
  mount /dev/nbd0 /mnt
  xfs_io -x -c shutdown /mnt
  dmio acknowledge data | grep 'has shut down'
  dmio status --check
  umount /mnt; mount /dev/nbd0 /mnt; xfs_io -x -c shutdown /mnt
  recover`;

it.each(['newer', 'debian 12'] as const)(
  'reports failed ext4 and XFS, and prints a command that recovers them (kernel: %s)',
  async (kernel) => {
    guest = new Guest(`filesystems-${kernel.replace(' ', '-')}`, { kernel, legBytes: 2 ** 29 });
    expect((await guest.boot(FAILED_FILESYSTEMS)).code).toBe(0);
  },
);

const HIDDEN_FILESYSTEMS = `
  expect_condition() {
    refused 15 dmio status --check
    dmio status --json | jq -r '.devices[0].conditions[] | .code + ": " + .message' | grep "$1"
  }
  # Each of these functions makes the filesystem on $1 fail without an I/O error.
  break_ext4() { echo test > /sys/fs/ext4/nbd0/trigger_fs_error; }
  break_xfs() { xfs_io -x -c shutdown $1; }
  break_btrfs() {
    # Deleting the file has to read its checksums, which have not been read since the mount.
    dd if=/dev/zero of=/dev/nbd0 bs=1M seek=1 count=120 oflag=direct
    rm $1/file; sync
    fails touch $1/file
  }
  dmio create data --mirror /dev/ubd[bc] --assume-clean
  attach

  for type in ext4 xfs btrfs; do
    wipefs -qa /dev/nbd0; mkfs.$type -q /dev/nbd0
    mount /dev/nbd0 /mnt; head -c 40M /dev/zero > /mnt/file; umount /mnt
    mount /dev/nbd0 /mnt
    mount -o remount,ro /mnt; dmio status --check; mount -o remount,rw /mnt
    systemd-run -q --unit=$type -p Type=exec -p User=nobody -p BindPaths=/mnt:/srv sleep infinity
    pid=$(systemctl show -P MainPID $type)
    umount /mnt
    dmio status --check
    break_$type /proc/$pid/root/srv
    expect_condition "^filesystem-failed: .*process $pid (sleep)"
    dmio acknowledge data; dmio status --check
    systemctl stop $type
  done

  wipefs -qa /dev/nbd0; mkfs.vfat -I -F 16 /dev/nbd0
  mount /dev/nbd0 /mnt; head -c 1M /dev/zero > /mnt/file; umount /mnt
  # Erase the start of the allocation table, so that reading the file makes the filesystem read-only.
  dd if=/dev/zero of=/dev/nbd0 bs=4k seek=1 count=8 oflag=direct
  mount /dev/nbd0 /mnt
  systemd-run -q --unit=vfat -p Type=exec -p BindPaths=/mnt:/srv sleep infinity
  pid=$(systemctl show -P MainPID vfat)
  umount /mnt
  dmio status --check
  fails cksum /proc/$pid/root/srv/file; fails touch /proc/$pid/root/srv/file
  expect_condition "^filesystem-failed: .*process $pid (sleep)"
  systemctl stop vfat

  mkfs.xfs -qf /dev/nbd0
  mount /dev/nbd0 /mnt
  mount -t tmpfs cover /mnt
  expect_condition ^filesystem-unchecked
  umount /mnt
  exec 7< /mnt; umount -l /mnt
  expect_condition ^filesystem-unchecked
  mount /dev/nbd0 /mnt
  dmio status --check
  break_xfs /mnt
  expect_condition '^filesystem-failed: .* /mnt'
  umount /mnt
  expect_condition '^filesystem-failed: .*umount -l'
  exec 7<&-
  dmio status --check`;

it.each(['newer', 'debian 12'] as const)(
  'checks filesystems in a container, below another mount and after a lazy unmount (kernel: %s)',
  async (kernel) => {
    guest = new Guest(`hidden-filesystems-${kernel.replace(' ', '-')}`, {
      kernel,
      legBytes: 2 ** 29,
    });
    expect((await guest.boot(HIDDEN_FILESYSTEMS)).code).toBe(0);
  },
);

it('fails the check while a device that is attached at boot has no record', async () => {
  guest = new Guest('missing-device');
  const { code } = await guest.boot(`
    dmio create data --mirror /dev/ubd[bc] --assume-clean
    dmio attach data --persistent; dmio detach data
    systemctl stop dmiod.socket dmiod; rm -r /var/lib/dmiod; systemctl start dmiod
    refused 12 dmio status --check
    dmio status | grep 'data is MISSING'
    dmio detach data --persistent
    dmio status --check`);
  expect(code).toBe(0);
});
