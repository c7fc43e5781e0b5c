#!/bin/sh
# The init process (PID 1) of a simulated host. host.ts runs it in new namespaces as: boot.sh DIRECTORY HOSTNAME.
# The script sets up the host's mounts and disk, prints its PID and "booted", and then runs commands from stdin.
# When the script exits, the kernel kills all other processes of the host.
set -eu
cd "$1"
hostname "$2"
# Node would parse these certificates at every start, which is slow.
unset NODE_EXTRA_CA_CERTS
# Drop the inherited mounts of other tests, which this namespace would otherwise keep alive.
awk -v tests="${TMPDIR:-/tmp}/dmio" 'index($5, tests) == 1 { print $5 }' /proc/self/mountinfo |
	sort -r | xargs -r -n 1 umount --lazy --no-canonicalize || true
mount -t overlay -o "lowerdir=$PWD/usr:/usr" usr /usr
mount -t overlay -o "lowerdir=$PWD/etc:/etc" etc /etc
mount --bind lib /var/lib
mount --bind log /var/log
mount -t tmpfs shm /dev/shm
mount -t tmpfs -o mode=755 run /run
mkdir /run/dmiod /run/disk /run/resource-agents
ip link set lo up

# The disk is an nbdkit export that logs every request and fails while the file `broken` exists.
# Flushes are discarded, because on a busy machine a real flush can take longer than the leg timeout.
nbdkit -U /run/disk.sock --threads 2 --filter=log --filter=error --filter=fua file disk.img fuamode=discard \
	logfile="$PWD/log/disk.log" logappend=true error=EIO error-rate=1 error-file="$PWD/broken"
nbdfuse -C 1 -P /run/disk.pid /run/disk/nbd --unix /run/disk.sock &
until [ -s /run/disk.pid ]; do sleep 0.05; done

# The old /proc is still mounted, so this is the PID that the test sees.
read -r pid _ </proc/self/stat
echo "$pid"
mount -t proc proc /proc
# dmiod detects a reboot by a new boot ID.
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
echo booted
# Run each line from the test as a background command. The loop ends when stdin closes, so the host exits
# with the test even if the test is killed.
exec 3<&0
while read -r command; do
	sh -c "$command" </dev/null 3<&- &
done <&3 &
# A shell reaps orphans only while it waits, and libvirt does not consider a zombie to have exited.
wait $!
