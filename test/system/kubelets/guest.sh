#!/bin/bash
# Usage: guest.sh NUMBER GUEST_DIRECTORY
#
# Boots a user-mode-linux guest, which has a real nbd driver, and joins it to the running cluster as node nNUMBER. NUMBER
# must be one more than the count given to `cluster.sh up`. GUEST_DIRECTORY is the output of test/system/vm/guest/build.sh. The
# guest dies with the cluster, and its console is CLUSTER/nNUMBER/log/console.log.
set -eu
here=$(dirname "$(realpath "$0")") i=$1 guest=$(realpath "$2") share=$CLUSTER/n$1
cat > "$share/job.sh" <<END
set -e
export TOOLS=/run/tools
export PATH=\$PATH:\$TOOLS/conda/bin:\$TOOLS/debian/usr/bin:\$TOOLS/debian/usr/sbin:\$TOOLS/debian/bin
share() { mkdir -p "\$2" && LIBMOUNT_FORCE_MOUNT2=always mount -t hostfs none "\$2" -o "\$1"; }
share '$TOOLS' /run/tools
share '$CLUSTER/acks' /run/acks
share '$share/log' /var/log
ln -s /lib/modules /run/modules
# The root disk is too small for the container images.
mount /dev/ubdb /var/lib
# The driver has to load the module nbd by itself.
modprobe overlay
hostname n$i
echo 127.0.0.1 localhost > /etc/hosts && touch /etc/resolv.conf
ip address add 10.77.0.$((100 + i))/24 dev vec0
ip link set vec0 up
# The kubelet exits if /proc/cpuinfo has no clock speed.
{ cat /proc/cpuinfo; echo 'cpu MHz : 1000.0'; } > /run/cpuinfo && mount --bind /run/cpuinfo /proc/cpuinfo
bash kubelet.sh $i /host/kubelet.conf
END
cp "$here/kubelet.sh" "$share/"
mke2fs -q -t ext4 -d "$share/lib" "$share/lib.img" 16G
kernel='uml/usr/bin/linux.uml'
[ ! -e "$guest/newer" ] || kernel='env LD_LIBRARY_PATH=newer newer/linux.uml seccomp=on'
"$here/cluster.sh" exec 0 bash -ec "
  # Disable segmentation offload, because the guest's network driver drops frames that are larger than the MTU.
  ip tuntap add n$i mode tap && ip link set n$i gso_max_segs 1 master lan up
  cd '$guest'
  setsid $kernel mem=2G ubd0='$share/root.cow',root.img ubd1='$share/lib.img' root=/dev/ubda rw \
    vec0:transport=tap,ifname=n$i uml_dir='$share' umid=u guest.share='$share' systemd.unit=guest.target \
    quiet con=null con0=null,fd:1 panic=-1 < /dev/null > '$share/log/console.log' 2>&1 &"
