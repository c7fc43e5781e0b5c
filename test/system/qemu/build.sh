#!/bin/sh
# Usage: build.sh DIR
#
# Builds DIR/vmlinuz, which is Debian's cloud kernel, and DIR/initrd, which holds init.c and the virtio modules.
set -eu
source=$(dirname "$(realpath "$0")")
mkdir -p "$1.new/root/dev" && cd "$1.new"
apt-get download -qq "$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p' | sed q)"
dpkg -x linux-image-*.deb package
cp package/boot/vmlinuz-* vmlinuz
# init.c loads the modules in the order of their names.
version=$(ls package/lib/modules)
depmod -b package "$version"
modprobe -d package -S "$version" --show-depends -a virtio_pci virtio_blk | awk '!seen[$2]++ { print ++n, $2 }' |
  while read -r order module; do cp "$module" "root/$order.ko"; done
gcc -static -O1 -Wall -o root/init "$source/init.c"
(cd root && find . | cpio --quiet -o -H newc) > initrd
rm -r root package linux-image-*.deb
mv "$1.new" "$1"
