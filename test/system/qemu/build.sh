#!/bin/sh
# Usage: build.sh DIR
#
# Builds DIR/disk.img, a bootable disk of 32 MiB. Its first half is the ext4 filesystem that the guest writes to. Its
# second half is a boot partition with SYSLINUX, Debian's cloud kernel, and an initrd that holds init.c and the modules.
set -eu
source=$(dirname "$(realpath "$0")")
rm -rf "$1.new" && mkdir -p "$1.new/root/dev" "$1.new/boot" && cd "$1.new"
apt-get download -qq "$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p' | sed q)"
dpkg -x linux-image-*.deb package
cp package/boot/vmlinuz-* boot/vmlinuz
# init.c loads the modules in the order of their names.
version=$(ls package/usr/lib/modules)
depmod -b package/usr "$version"
modprobe -d package/usr -S "$version" --show-depends -a virtio_pci virtio_blk ext4 |
  awk '$1 == "insmod" && !seen[$2]++ { printf "%02d %s\n", ++n, $2 }' |
  while read -r order module; do cp "$module" "root/$order.ko"; done
gcc -static -O1 -Wall -o root/init "$source/init.c"
(cd root && find . | cpio --quiet -o -H newc) > boot/initrd
echo 'DEFAULT vmlinuz initrd=initrd console=ttyS0 quiet mitigations=off no_timer_check cryptomgr.notests' > boot/syslinux.cfg
mformat -C -T 32768 -H 32768 -i boot.img :: && mcopy -i boot.img boot/* :: && syslinux --install boot.img
mke2fs -q -t ext4 -b 4096 disk.img 16M
cat boot.img >> disk.img
# ext4 leaves its first sector to a boot loader and a partition table.
dd if=/usr/lib/SYSLINUX/mbr.bin of=disk.img conv=notrunc status=none
echo 'start=16MiB, type=0e, bootable' | sfdisk -q --wipe never disk.img
rm -r boot boot.img root package linux-image-*.deb
mv "$1.new" "$1"
