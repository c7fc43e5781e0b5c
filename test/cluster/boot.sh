#!/bin/sh
# Process 1 of a host (host.ts): boot.sh FOLDER NAME. When it ends, the kernel kills all the others.
set -eu
cd "$1"
hostname "$2"
# Every start of Node would read them.
unset NODE_EXTRA_CA_CERTS
# What other tests have mounted would stay mounted here when they are done with it.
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

# The disk: a file that logs what it is asked, and fails while the file `broken` is there.
# It does not flush: while other tests write, the machine's disk may take longer for that than a leg is waited for.
nbdkit -U /run/disk.sock --threads 2 --filter=log --filter=error --filter=fua file disk.img fuamode=discard \
	logfile="$PWD/log/disk.log" logappend=true error=EIO error-rate=1 error-file="$PWD/broken"
nbdfuse -C 1 -P /run/disk.pid /run/disk/nbd --unix /run/disk.sock &
until [ -s /run/disk.pid ]; do sleep 0.05; done

read -r pid _ </proc/self/stat
echo "$pid"
mount -t proc proc /proc
# By this dmiod knows that the machine has restarted.
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
echo booted
# The test names the programs to start. So the host ends with the test, even if that is killed.
while read -r command; do
	sh -c "$command" </dev/null &
done
