#!/bin/bash
# build.sh DIR: a Debian 12 guest for user-mode-linux, as root. Leaves DIR/uml (Debian 12's kernel), DIR/newer (a newer
# one, three times as fast) and DIR/root.img (ext4; systemd as PID 1, nbd.ko of both, nbd-client, fio, ...). Needs
# mmdebstrap, e2fsprogs, kmod, gcc, and a Debian mirror: the one this machine's apt has, if any, or Debian's own. How old its
# lists are does not matter. About 60 s and 1 GiB.
set -eu
guest=$(realpath -m "$1")
work=$guest.new
rm -rf "$work" && mkdir -p "$work" && cd "$work"
root=$work/rootfs
packages=systemd-sysv,udev,dbus,kmod,e2fsprogs,xfsprogs,nbd-client,fio,util-linux,mount,procps,dmsetup,init-system-helpers,libstdc++6,libgcc-s1,psmisc,fdisk,nbdkit,libnbd-bin,openssl,jq

known=$(apt-get indextargets --format '$(REPO_URI) $(RELEASE) $(COMPONENT)' 'Created-By: Packages' | sed -n 's/ bookworm main$//p' | sed q)
mirror=${known:-http://deb.debian.org/debian}
# Since 6.16 user-mode-linux need not trace its processes. This one is of Debian's next release, and wants a newer libc
# than Debian 12 has: that of 13. When Debian has it no more, all runs on Debian 12's, until this line names another.
newer_deb=${mirror%/}/pool/main/u/user-mode-linux/user-mode-linux_7.2um1_amd64.deb
newer_sum=f947c9244fd79d481299df2ad68961f6b3b7703bff38c4b0e726f861161da62c
cat > "$work/fetch-newer" <<G
#!/bin/sh
set -e
cd "\$1/tmp"
echo "deb $mirror trixie main" > trixie.list
mkdir -p lists/partial
chroot "\$1" sh -e -c 'cd /tmp
  /usr/lib/apt/apt-helper download-file $newer_deb kernel.deb SHA256:$newer_sum
  set -- -qq -o Dir::Etc::SourceList=/tmp/trixie.list -o Dir::Etc::SourceParts=/dev/null -o Dir::State::Lists=/tmp/lists
  apt-get "\$@" update
  apt-get "\$@" download libc6'
mv kernel.deb libc6_*.deb "$work"
rm -r lists trixie.list
G
chmod +x "$work/fetch-newer"
# The kernels are fetched by the new system's own apt: its lists are of today.
mmdebstrap --quiet --variant=minbase --include=$packages --mode=root \
  --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
  --aptopt='Acquire::Languages "none"' --aptopt='Acquire::Retries "5"' \
  --customize-hook='cd "$1/tmp" && chroot "$1" sh -c "cd /tmp && apt-get download -qq user-mode-linux" && dpkg -x user-mode-linux_*.deb '"$work/uml && rm user-mode-linux_*.deb" \
  --customize-hook="$work/fetch-newer \"\$1\" || true" \
  bookworm "$root" "deb $mirror bookworm main" "deb $mirror bookworm-updates main"

# Of the modules, what block devices and file systems need.
take_modules() {
  local version=$(ls $1/usr/lib/uml/modules)
  local modules=$root/lib/modules/$version
  mkdir -p "$modules/kernel"
  (cd "$1/usr/lib/uml/modules/$version" && cp modules.builtin* modules.order "$modules/" && cd kernel &&
    for path in drivers/block drivers/md fs/xfs fs/ext4 fs/jbd2 lib crypto; do [ ! -e $path ] || cp -r --parents $path "$modules/kernel/"; done)
  depmod -b "$root" "$version"
}
take_modules uml

if ls libc6_*.deb > /dev/null 2>&1; then
  dpkg -x kernel.deb package
  dpkg -x libc6_*.deb libc
  take_modules package
  mkdir newer
  cp -L libc/usr/lib/x86_64-linux-gnu/libc.so.6 newer/
  cp -L libc/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 newer/ld.so
  # It must be started by the kernel itself, or it takes the loader's memory for its own: so the loader it names is ours,
  # as seen from DIR.
  perl -pe 's|/lib64/ld-linux-x86-64\.so\.2\0|"newer/ld.so" . "\0" x 17|e' package/usr/bin/linux.uml > newer/linux.uml
  chmod +x newer/linux.uml
  rm -r package libc kernel.deb libc6_*.deb
else
  echo "the newer kernel cannot be had: Debian 12's own, which is slower, has all tests" >&2
fi
rm fetch-newer

echo guest > "$root/etc/hostname"
echo 0123456789abcdef0123456789abcdef > "$root/etc/machine-id"
: > "$root/etc/fstab"
sed -i 's/^root:[^:]*:/root::/' "$root/etc/passwd"
mkdir -p "$root/host" "$root/mnt"

cat > "$root/usr/local/sbin/guest-run" <<'G'
#!/bin/bash
# The host's job: /host/job.sh, its exit code to /host/rc. With /host/orderly the machine is then shut down as by its owner.
export PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
mountpoint -q /host || mount -t hostfs none /host -o "$(sed -n 's/.*\bguest\.share=\([^ ]*\).*/\1/p' /proc/cmdline)"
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
# What takes time and is not tested.
for unit in systemd-timesyncd systemd-update-utmp systemd-random-seed systemd-logind systemd-pstore systemd-binfmt systemd-machine-id-commit systemd-firstboot systemd-hwdb-update nbd-client lvm2-monitor e2scrub_reap systemd-udev-trigger systemd-sysusers getty@tty1 console-getty systemd-journal-flush systemd-ask-password-console systemd-ask-password-wall systemd-user-sessions systemd-update-utmp-runlevel; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit.service"; done
for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer getty.target dev-hugepages.mount sys-kernel-debug.mount sys-kernel-tracing.mount sys-fs-fuse-connections.mount dev-mqueue.mount systemd-tmpfiles-clean.timer; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit"; done
mkdir -p "$root/etc/systemd/system-generators"
for generator in "$root"/lib/systemd/system-generators/*; do
  case $generator in *fstab*) ;; *) ln -s /dev/null "$root/etc/systemd/system-generators/${generator##*/}" ;; esac; done
# Node.js 24 has a ring of the kernel's io_uring in every thread, and this kernel dies of it when the process starts another:
# "Bad page map". So such memory is not given to children, who have no use for it. (The daemon's own rings never are.)
gcc -shared -fPIC -nostdlib -O2 -x c -o "$root/usr/lib/rings-stay.so" - <<'G'
enum { SYS_MMAP = 9, SHARED_POPULATED = 0x8001, DONTFORK = 10 };
long syscall(long, ...);
int madvise(void *, unsigned long, int);
void *mmap64(void *at, unsigned long bytes, int access, int flags, int fd, long offset) {
  void *mapped = (void *)syscall(SYS_MMAP, at, bytes, access, flags, fd, offset);
  if (mapped != (void *)-1 && (flags & SHARED_POPULATED) == SHARED_POPULATED) madvise(mapped, bytes, DONTFORK);
  return mapped;
}
G
echo /usr/lib/rings-stay.so > "$root/etc/ld.so.preload"
# To start a thread takes 50 ms here, and the daemon would start 64 for its pool. `memory` takes this away.
mkdir -p "$root/etc/systemd/system/dmiod.service.d"
printf '[Service]\nEnvironment=UV_THREADPOOL_SIZE=4\n' > "$root/etc/systemd/system/dmiod.service.d/pool.conf"
mkdir -p "$root/etc/systemd/journald.conf.d"
printf '[Journal]\nStorage=volatile\nRateLimitIntervalSec=0\n' > "$root/etc/systemd/journald.conf.d/test.conf"
rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/*

truncate -s 2G root.img
mke2fs -q -t ext4 -d "$root" root.img
rm -rf rootfs
cd / && rm -rf "$guest" && mv "$work" "$guest"
