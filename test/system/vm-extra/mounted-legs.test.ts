// Mounts filesystems that lie deep inside the legs, with the real cryptsetup and LVM. `dmio remove` forgets the
// write counters, as a reboot does, so only the content of the legs can reveal the mounts.
import { Guest } from '../vm/support/guest.ts';

const FUNCTIONS = `
  echo 'global { thin_check_executable = "" }' >> /etc/lvm/lvmlocal.conf
  lvm_on() { lvm $2 -q --config "devices { filter = [ \\"a|^$1$|\\", \\"r|.*|\\" ] }" "\${@:3}"; }
  # Usage: on_volume DEVICE VOLUME COMMAND...
  on_volume() {
    open_group $1; mount /dev/vg/$2 /mnt; "\${@:3}"; umount /mnt; close_group $1
  }
  store() { cp /usr/bin/dash /mnt/file; }
  verify() { cmp /usr/bin/dash /mnt/file; }
  mount_legs_and_adopt() {
    on_volume /dev/nbd0 $1 store
    dmio detach data; dmio remove data
    on_volume /dev/ubdb $1 verify; on_volume /dev/ubdc $1 verify
    refused 5 dmio assemble /dev/ubdb /dev/ubdc > /root/refusal 2>&1
    $(grep -o 'dmio assemble .* --adopt .*' /root/refusal)
    dmio wait data --in-sync; attach
    on_volume /dev/nbd0 $1 verify
    dmio scrub data; in_sync
  }
  dmio create data --mirror /dev/ubdb /dev/ubdc; attach`;

let guest: Guest;
afterEach(() => guest.destroy());

it('stops if the second logical volume inside LUKS was mounted on both legs', async () => {
  guest = new Guest('mounted-luks', { legBytes: 96 * 2 ** 20 });
  const { code } = await guest.boot(`${FUNCTIONS}
    pv=/dev/mapper/crypt
    open_group() { cryptsetup open -d /etc/hostname $1 crypt; lvm_on $pv vgchange -ay vg; }
    close_group() { lvm_on $pv vgchange -an vg; udevadm settle; cryptsetup close crypt; }
    cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 /dev/nbd0 /etc/hostname
    cryptsetup open -d /etc/hostname /dev/nbd0 crypt; lvm_on $pv vgcreate vg $pv
    for name in first second; do lvm_on $pv lvcreate -L 16M -n $name vg; done
    mkfs.ext4 -q /dev/vg/second; close_group
    mount_legs_and_adopt second
  `);
  expect(code).toBe(0);
});

it('stops if a thin volume was mounted on both legs', async () => {
  guest = new Guest('mounted-thin', { legBytes: 96 * 2 ** 20 });
  const { code } = await guest.boot(`${FUNCTIONS}
    open_group() { lvm_on $1 vgchange -ay vg; }
    close_group() { lvm_on $1 vgchange -an vg; }
    lvm_on /dev/nbd0 vgcreate vg /dev/nbd0
    lvm_on /dev/nbd0 lvcreate -L 8M --poolmetadatasize 4M --poolmetadataspare n -T vg/pool
    # The extension gives the pool's data a second segment, in which the second volume begins.
    lvm_on /dev/nbd0 lvextend -L 48M vg/pool
    for name in first second; do lvm_on /dev/nbd0 lvcreate -V 16M -T vg/pool -n $name; done
    dd if=/dev/zero of=/dev/vg/first bs=1M count=10 conv=fsync status=none
    mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 /dev/vg/second; close_group /dev/nbd0
    mount_legs_and_adopt second
  `);
  expect(code).toBe(0);
});

it('stops if XFS in a partition of a thin volume was mounted read-only on both legs', async () => {
  guest = new Guest('mounted-guest-disk', { legBytes: 512 * 2 ** 20 });
  const { code } = await guest.boot(`${FUNCTIONS}
    open_group() { lvm_on $1 vgchange -ay vg; dmsetup create vg-part --table '0 655360 linear /dev/vg/disk 2048'; }
    close_group() { udevadm settle; dmsetup remove vg-part; lvm_on $1 vgchange -an vg; }
    # Such a mount changes only the head of the log, which lies in a chunk of its own.
    on_volume() {
      open_group $1; mount -o $([ $1 = /dev/nbd0 ] && echo rw || echo ro) /dev/mapper/vg-part /mnt
      "\${@:3}"; umount /mnt; close_group $1
    }
    lvm_on /dev/nbd0 vgcreate vg /dev/nbd0
    lvm_on /dev/nbd0 lvcreate -L 400M --poolmetadatasize 4M --poolmetadataspare n -T vg/pool
    lvm_on /dev/nbd0 lvcreate -V 324M -T vg/pool -n disk
    echo 2048,655360 | sfdisk -q --no-reread --no-tell-kernel /dev/vg/disk
    open_group /dev/nbd0; mkfs.xfs -q /dev/mapper/vg-part; close_group /dev/nbd0
    mount_legs_and_adopt part
  `);
  expect(code).toBe(0);
});
