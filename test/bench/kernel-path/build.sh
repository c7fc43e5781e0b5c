#!/bin/bash
# Usage: build.sh DIR
#
# Builds DIR/vmlinuz, which is the kernel of Debian 13, and DIR/initrd, which holds its storage drivers, mdadm and LVM.
# DIR/versions lists their versions. Requires root, mmdebstrap, kmod and cpio.
set -eu -o pipefail
export PATH=$PATH:/usr/sbin:/sbin
image=$1
rm -rf "$image.new" && mkdir -p "$image.new" && cd "$image.new"

mirror=$(apt-get indextargets --format '$(REPO_URI) $(COMPONENT)' 'Origin: Debian' 'Label: Debian' | sed -n '1s/ main$//p')
mmdebstrap --quiet --variant=extract --mode=root --aptopt='Acquire::Languages "none"' \
  --include=base-files,busybox,kmod,linux-image-amd64,lvm2,mdadm,nbd-client,libatomic1,libstdc++6,util-linux \
  --extract-hook='ls "$1/var/cache/apt/archives" > packages' \
  trixie root "deb ${mirror:-http://deb.debian.org/debian} trixie main"
sed -nE 's/^(linux-image-amd64|lvm2|mdadm)_([^_]+)_.*/\1 \2/p' packages | sed 's/linux-image-amd64/Linux/' > versions
mv root/boot/vmlinuz-* vmlinuz

# Unpacking all modules would take the emulator too long.
version=$(ls root/usr/lib/modules)
depmod -b root "$version"
modprobe -d root -S "$version" -C /dev/null --show-depends -a null_blk nbd crc32c raid1 dm-raid dm-integrity |
  sed -n 's|^insmod .*/\([^ ]*\).*|\1|p' > modules
find root/usr/lib/modules -name '*.ko*' | grep -vFf modules | xargs rm
depmod -b root "$version"
rm -rf root/usr/share/{doc,locale,man} root/var/{cache,lib}/apt

(cd root && find . | cpio --quiet -o -H newc) > initrd
rm -rf root modules packages
mv "$image.new" "$image"
