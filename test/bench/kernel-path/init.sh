#!/usr/bin/busybox sh
# The guest's init. For each stack in $STACKS, it mirrors two disks and runs the workloads in $WORKLOADS for $ROUNDS
# rounds. The variables come from the kernel's command line, and the lists are separated by commas.
set -e
/usr/bin/busybox mkdir -p /busybox /proc /sys /dev /run /tmp
/usr/bin/busybox --install -s /busybox
export PATH=/opt:/usr/sbin:/usr/bin:/busybox DM_DISABLE_UDEV=1 MDADM_NO_UDEV=1
trap 'cat /tmp/dmiod.log || true; reboot -f' EXIT
# Neither udev nor systemd runs here, so no program should ask them.
rm -f /usr/bin/udevadm /usr/bin/systemctl
mount -t proc none /proc
mount -t sysfs none /sys
mount -t devtmpfs none /dev
modprobe null_blk nr_devices=0
modprobe nbd nbds_max=2
modprobe -a crc32c raid1 dm-raid dm-integrity
mount -t configfs none /sys/kernel/config

# Creates two disks in memory that behave like NVMe drives: no scheduler, a write cache, FUA, and an interrupt after 20 us.
create_legs() {
  for leg in /sys/kernel/config/nullb/leg0 /sys/kernel/config/nullb/leg1; do
    [ ! -d $leg ] || rmdir $leg
    mkdir $leg
    for setting in size=112 blocksize=4096 max_sectors=2048 hw_queue_depth=256 no_sched=1 memory_backed=1 \
      cache_size=1 irqmode=2 completion_nsec=20000 power=1; do
      echo ${setting#*=} > $leg/${setting%=*}
    done
  done
}

wait_until() {
  for _ in $(seq 120); do
    if eval "$1"; then return; fi
    sleep 0.5
  done
  echo "timeout: $1"
  exit 1
}

# Each start function sets $disk, and each stop function fails unless both legs are in sync.
start_md() {
  disk=/dev/md0
  mdadm --quiet --create $disk --run --level 1 --raid-devices 2 --bitmap internal --assume-clean /dev/leg0 /dev/leg1
}
stop_md() {
  [ $(cat /sys/block/md0/md/degraded) = 0 ]
  mdadm --quiet --stop $disk
}

is_lvm_in_sync() { dmsetup status vg-lv | grep -qE ' AA ([0-9]+)/\1 idle '; }
start_lvm() {
  disk=/dev/vg/lv
  echo 'devices { types = ["nullb", 1] obtain_device_list_from_udev = 0 } activation { monitoring = 0 }' > /etc/lvm/lvm.conf
  vgcreate vg /dev/leg0 /dev/leg1
  lvcreate --yes --type raid1 --mirrors 1 --raidintegrity y --raidintegrityblocksize 4096 --size 64M --name lv vg
  # The last field of an integrity target is the sector up to which it has computed the initial checksums.
  wait_until "is_lvm_in_sync && dmsetup status --target integrity | awk '\$NF != \"-\" && \$NF < \$3 { exit 1 }'"
}
stop_lvm() {
  is_lvm_in_sync
  vgchange --activate n vg
}

dmio() { node /opt/dist/bin/dmio.js "$@"; }
start_dmiod() {
  node /opt/dist/bin/dmiod.js --log-level warn --engine uring > /tmp/dmiod.log 2>&1 &
  daemon=$!
  wait_until '[ -S /run/dmiod/control.sock ]'
  dmio create data --mirror /dev/leg0 /dev/leg1
  dmio attach data /dev/nbd0
  disk=/dev/nbd0
  # V8 needs this many passes to optimize the daemon.
  warmup_passes=6
}
stop_dmiod() {
  dmio status data --check
  awk '$1 == "VmHWM:" { print "MEMORY", $2 }' /proc/$daemon/status
  dmio detach data
  kill $daemon
  wait $daemon
}

workloads=$(echo $WORKLOADS | tr , ' ')
for stack in $(echo $STACKS | tr , ' '); do
  warmup_passes=1
  create_legs
  start_$stack
  # The disk is filled first, so that all reads reach a leg and are verified.
  load $disk fill 1 > /dev/null
  for pass in $(seq $warmup_passes); do
    echo "warmup $pass of $stack"
    for workload in $workloads; do load $disk $workload 1 > /dev/null; done
  done
  for workload in $workloads; do
    load $disk $workload $ROUNDS > /tmp/rounds
    sed "s/^/ROUND $stack $workload /" /tmp/rounds
  done
  stop_$stack
done
echo FINISHED
