#!/bin/bash
# Usage: node.sh NUMBER
#
# The init process of node nNUMBER, which cluster.sh starts in new namespaces. The node's /var/lib and /var/log are
# directories in CLUSTER/nNUMBER, so they survive a simulated power failure.
set -eu
i=$1 disk=$CLUSTER/n$1

# Move into the node's own cgroups, and then run this script again in a cgroup namespace whose root is there. Kubelets
# that share a cgroup tree would otherwise delete each other's pods.
if [ $# = 1 ]; then
  while read -r directory controllers; do
    mkdir -p "$directory/n$i"
    # A new cpuset has no CPUs or memory nodes and accepts no process, so copy both from the parent.
    if [[ $controllers = *cpuset* ]]; then
      for file in "$directory"/{.,"n$i"}/cpuset.{cpus,mems}; do cat "${file%/*}/../${file##*/}" > "$file"; done
    fi
    echo 0 > "$directory/n$i/cgroup.procs"
  done < "$CLUSTER/cgroups"
  exec unshare --cgroup bash "$0" "$i" in-cgroup-namespace
fi
umount -l /sys
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r _ controllers; do
  [ "$controllers" != - ] || continue
  mkdir "/sys/fs/cgroup/${controllers#name=}"
  mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
done < "$CLUSTER/cgroups"

hostname "n$i"
mount -t tmpfs tmpfs /run
mount --bind "$disk/lib" /var/lib
mount --bind "$disk/log" /var/log
# Test pods on all nodes report their acknowledged writes in this shared directory.
mkdir /run/acks && mount --bind "$CLUSTER/acks" /run/acks
# The mounts of a CSI driver must propagate to the kubelet. They cannot reach the host, because `unshare` has already
# made all mounts of this namespace private.
mount --make-rshared /

# DO NOT REMOVE. The kubelet sets these sysctls, which are not namespaced, so the host itself would then reboot after a
# kernel oops. Cover each sysctl with an ordinary file that already holds the value that the kubelet wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run) && echo "${setting#*=}" > "$file"
  [ ! -e "/proc/sys/${setting%=*}" ] || mount --bind "$file" "/proc/sys/${setting%=*}"
done

ip link set lo up
# cluster.sh creates eth0 only after this process has started.
until ip link set eth0 up 2> /dev/null; do sleep 0.05; done
ip address add "10.77.0.$((100 + i))/24" dev eth0
exec bash "$(dirname "$0")/kubelet.sh" "$i" "$disk/kubelet.conf"
