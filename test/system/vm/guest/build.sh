#!/bin/bash
# Usage: build.sh DIR
#
# Builds the Debian 13 guest of the VM tests for user-mode-linux, in about two minutes and 1 GiB. The results are:
#
#   DIR/newer      a recent kernel, if it can be downloaded
#   DIR/uml        Debian 12's kernel, which is three times slower, for the tests of that kernel's faults
#   DIR/root.img   an ext4 root filesystem with systemd, udev, Node.js, LVM, cryptsetup, mdadm, both kernels' modules and
#                  other tools. Its /var/cache/runtime has the package of Node.js, for a reinstallation.
#
# Requires root, mmdebstrap, e2fsprogs, kmod and gcc.
set -eu
guest=$(realpath -m "$1")
checkout=$(realpath "$(dirname "$0")/../../../..")
work=$guest.new
rm -rf "$work" && mkdir -p "$work" && cd "$work"
root=$work/rootfs
packages=systemd-sysv,systemd-cryptsetup,udev,dbus,kmod,libatomic1,e2fsprogs,xfsprogs,btrfs-progs,dosfstools,nbd-client,fio,util-linux,mount,procps,dmsetup,init-system-helpers,psmisc,fdisk,nbdkit,libnbd-bin,openssl,jq,lvm2,cryptsetup,mdadm,initramfs-tools-core,iproute2,sqlite3
mirror=http://deb.debian.org/debian
# Since 6.16, user-mode-linux can use seccomp instead of ptrace, which is much faster. This kernel comes from Debian's
# next release. If Debian removes this version, all tests fall back to Debian 12's kernel until these two lines are updated.
newer_deb=$mirror/pool/main/u/user-mode-linux/user-mode-linux_7.2um1_amd64.deb
newer_sum=f947c9244fd79d481299df2ad68961f6b3b7703bff38c4b0e726f861161da62c

# Debian 12 is a source only for its kernel. For every other package, apt prefers the higher version of Debian 13.
mmdebstrap --quiet --variant=minbase --include=$packages --mode=root \
  --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
  --aptopt='Acquire::Languages "none"' --aptopt='Acquire::Retries "5"' \
  --chrooted-customize-hook="mkdir /var/cache/runtime && cd /var/cache/runtime && \
    apt-get -qq -o APT::Sandbox::User=root download user-mode-linux/bookworm" \
  trixie "$root" "deb $mirror trixie main" "deb $mirror bookworm main"
dpkg -x "$root"/var/cache/runtime/user-mode-linux_*.deb uml
rm "$root"/var/cache/runtime/user-mode-linux_*.deb
"$checkout/.ci/package-node" "$root/var/cache/runtime/nodejs.deb"
chroot "$root" dpkg -i /var/cache/runtime/nodejs.deb > /dev/null

# Copies the block device and filesystem modules from the unpacked kernel package in $1 into the guest.
copy_modules() {
  local version=$(ls $1/usr/lib/uml/modules)
  local modules=$root/lib/modules/$version
  mkdir -p "$modules/kernel"
  (cd "$1/usr/lib/uml/modules/$version" && cp modules.builtin* modules.order "$modules/" && cd kernel &&
    for path in block drivers/block drivers/md drivers/scsi drivers/target fs/configfs fs/btrfs fs/fat fs/nls fs/xfs fs/ext4 fs/jbd2 fs/overlayfs lib crypto security/keys; do [ ! -e $path ] || cp -r --parents $path "$modules/kernel/"; done)
  depmod -b "$root" "$version"
}
copy_modules uml

if /usr/lib/apt/apt-helper -qq -o Acquire::Retries=5 -o APT::Sandbox::User=root download-file $newer_deb kernel.deb SHA256:$newer_sum; then
  dpkg -x kernel.deb package
  copy_modules package
  # This kernel needs the libc of Debian 13, which the host may not have.
  mkdir newer
  cp -L "$root/usr/lib/x86_64-linux-gnu/libc.so.6" newer/
  cp -L "$root/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2" newer/ld.so
  # Patch the executable to use the new loader, by a path relative to DIR. The host kernel must execute it directly:
  # when started through ld.so, user-mode-linux mistakes the loader's memory for its own.
  perl -pe 's|/lib64/ld-linux-x86-64\.so\.2\0|"newer/ld.so" . "\0" x 17|e' package/usr/bin/linux.uml > newer/linux.uml
  chmod +x newer/linux.uml
  rm -r package kernel.deb
else
  echo "cannot download the newer kernel; all tests will use Debian 12's slower kernel" >&2
fi

echo guest > "$root/etc/hostname"
echo 0123456789abcdef0123456789abcdef > "$root/etc/machine-id"
: > "$root/etc/fstab"
sed -i 's/^root:[^:]*:/root::/' "$root/etc/passwd"
mkdir -p "$root/host" "$root/mnt"

cat > "$root/usr/local/sbin/guest-run" <<'G'
#!/bin/bash
# Runs /host/job.sh and writes its exit code to /host/rc. Then shuts down normally if /host/orderly exists, and
# forces a power-off otherwise.
export PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
# hostfs does not take its path through the mount API that mount(8) prefers.
mountpoint -q /host || LIBMOUNT_FORCE_MOUNT2=always mount -t hostfs none /host -o "$(sed -n 's/.*\bguest\.share=\([^ ]*\).*/\1/p' /proc/cmdline)"
cd /host
bash ./job.sh
rc=$?
echo "GUEST-RC=$rc uptime=$(cut -d' ' -f1 /proc/uptime)"
echo $rc > /host/rc
cd /
if [ -e /host/orderly ]; then exec systemctl --no-block poweroff; fi
sync -f /host
systemctl poweroff -ff
G
chmod +x "$root/usr/local/sbin/guest-run"
cat > "$root/etc/systemd/system/guest-run.service" <<'G'
[Unit]
Description=run the host's job
After=multi-user.target remote-fs.target
[Service]
Type=oneshot
ExecStart=/usr/local/sbin/guest-run
StandardOutput=journal+console
StandardError=inherit
TimeoutStartSec=infinity
OOMScoreAdjust=-900
G
printf '[Unit]\nDescription=guest test target\nRequires=multi-user.target\nWants=guest-run.service\nAfter=multi-user.target\nAllowIsolate=yes\n' > "$root/etc/systemd/system/guest.target"
# Mask units and generators that slow down the boot and that no test needs.
for unit in systemd-timesyncd systemd-update-utmp systemd-random-seed systemd-logind systemd-pstore systemd-binfmt systemd-machine-id-commit systemd-firstboot systemd-hwdb-update nbd-client e2scrub_reap systemd-sysusers getty@tty1 console-getty systemd-journal-flush systemd-ask-password-console systemd-ask-password-wall systemd-user-sessions systemd-update-utmp-runlevel; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit.service"; done
for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer getty.target dev-hugepages.mount sys-kernel-debug.mount sys-kernel-tracing.mount sys-fs-fuse-connections.mount dev-mqueue.mount systemd-tmpfiles-clean.timer; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit"; done
mkdir -p "$root/etc/systemd/system-generators"
for generator in "$root"/lib/systemd/system-generators/*; do
  case $generator in *fstab* | *cryptsetup*) ;; *) ln -s /dev/null "$root/etc/systemd/system-generators/${generator##*/}" ;; esac; done
# udev scans the disks at boot, as on any host. The other subsystems are skipped, because they only slow down the boot.
mkdir -p "$root/etc/systemd/system/systemd-udev-trigger.service.d"
printf '[Service]\nExecStart=\nExecStart=udevadm trigger --action=add --subsystem-match=block\n' > "$root/etc/systemd/system/systemd-udev-trigger.service.d/disks.conf"
# Create fewer unused nbd devices than the default of 16, because udev processes each one at boot.
echo 'options nbd nbds_max=4' > "$root/etc/modprobe.d/nbd.conf"
# Node.js maps an io_uring in every thread, and the guest kernel fails with "Bad page map" when such a process
# forks. This preload library marks those mappings MADV_DONTFORK, since children do not use them. The daemon's own
# rings are never inherited.
gcc -shared -fPIC -nostdlib -O2 -x c -o "$root/usr/lib/uring-dontfork.so" - <<'G'
enum { SYS_MMAP = 9, SHARED_POPULATED = 0x8001, DONTFORK = 10 };
long syscall(long, ...);
int madvise(void *, unsigned long, int);
void *mmap64(void *at, unsigned long bytes, int access, int flags, int fd, long offset) {
  void *mapped = (void *)syscall(SYS_MMAP, at, bytes, access, flags, fd, offset);
  if (mapped != (void *)-1 && (flags & SHARED_POPULATED) == SHARED_POPULATED) madvise(mapped, bytes, DONTFORK);
  return mapped;
}
G
echo /usr/lib/uring-dontfork.so > "$root/etc/ld.so.preload"
# Starting a thread takes 50 ms in the guest, and the daemon's pool would have 64. memory.test.ts removes this override.
mkdir -p "$root/etc/systemd/system/dmiod.service.d"
printf '[Service]\nEnvironment=UV_THREADPOOL_SIZE=4\n' > "$root/etc/systemd/system/dmiod.service.d/pool.conf"
mkdir -p "$root/etc/systemd/journald.conf.d"
printf '[Journal]\nStorage=volatile\nRateLimitIntervalSec=0\n' > "$root/etc/systemd/journald.conf.d/test.conf"
rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/*

truncate -s 2G root.img
mke2fs -q -t ext4 -d "$root" root.img
rm -rf rootfs
cd / && rm -rf "$guest" && mv "$work" "$guest"
