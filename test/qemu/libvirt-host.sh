#!/bin/sh
# Usage: libvirt-host.sh DIR NAME HOOK
#
# Runs a private libvirtd as the host NAME. libvirt.test.ts starts this script in new namespaces. DIR appears as
# /run/dmiod, and libvirtd's sockets are in DIR/NAME. The package's files are replaced by HOOK and DIR/dmio.
set -eu
dir=$1 name=$2
hostname "$name"
for path in /run /etc/libvirt /var/lib/libvirt /var/log/libvirt /var/cache/libvirt; do
  mount -t tmpfs -o mode=755 tmpfs "$path"
done
mkdir -p /run/dmiod "$dir/$name" /etc/libvirt/hooks/qemu.d
mount --bind "$dir" /run/dmiod
sed "s|/usr/bin/dmio|$dir/dmio|" "$3" > /etc/libvirt/hooks/qemu.d/dmiod
chmod +x /etc/libvirt/hooks/qemu.d/dmiod
cat > /etc/libvirt/libvirtd.conf <<END
unix_sock_dir = "$dir/$name"
auth_unix_rw = "none"
host_uuid = "$(cat /proc/sys/kernel/random/uuid)"
END
# A container has no cgroups, AppArmor or virtlogd to offer. The user and group of QEMU keep their defaults.
cat > /etc/libvirt/qemu.conf <<END
cgroup_controllers = []
namespaces = []
security_driver = "none"
stdio_handler = "file"
remember_owner = 0
END
libvirtd
