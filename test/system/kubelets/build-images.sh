#!/bin/bash
# Usage: build-images.sh CACHE DIR [GUEST_IMAGE_DIRECTORY]
#
# Builds the image from kubernetes/Containerfile, without Docker and without a registry, and copies the files of
# that image to DIR. DIR/sidecar.js must be the bundled stand-in for the sidecars, which is added to each variant.
#
#   DIR/loop    the variant whose agent attaches volumes through nbdfuse and loop devices
#   DIR/guest   the variant with the real agent. Built only if GUEST_IMAGE_DIRECTORY is given.
set -eu
root=$(realpath "$(dirname "$0")/../../..") cache=$1 guest=${3:-}
cd "$2"
cat > storage.conf <<END
[storage]
driver = "overlay"
graphroot = "$cache/images"
runroot = "$cache/images-run"
END
export CONTAINERS_STORAGE_CONF=$PWD/storage.conf BUILDAH_ISOLATION=chroot BUILDAH_LAYERS=true
# Concurrent runs would replace each other's tags.
exec 9> "$cache/images.lock" && flock 9

# The base image is Debian 13. It includes nbdfuse, which only the tests need.
if ! buildah inspect --type image localhost/trixie > /dev/null 2>&1; then
  mmdebstrap --quiet --variant=apt --include=libnbd-bin,fuse3 --aptopt='Acquire::Languages "none"' \
    --aptopt='Acquire::Retries "5"' --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    trixie base.tar 'deb http://deb.debian.org/debian trixie main'
  buildah tag "$(buildah pull -q tarball:base.tar)" localhost/trixie
  rm base.tar
fi
# The host's build replaces the first stage, which would download and compile everything again.
node "$root/scripts/install-image.js" context/image
sed '/ AS build$/,/^$/d; s/--from=build //' "$root/kubernetes/Containerfile" > context/Containerfile
buildah build --build-arg BASE=localhost/trixie --tag localhost/dmiod:test context

# Usage: add_files DIRECTORY FILE... Replaces files without changing their other hard links.
add_files() { install -m 644 -t "$@"; }
container=$(buildah from localhost/dmiod:test)
cp -a "$(buildah mount "$container")" loop
buildah rm "$container"
buildah rmi --prune
add_files loop/usr/lib/dmiod/csi sidecar.js
if [ -n "$guest" ]; then
  cp -al loop guest
  # Node.js needs this library in the guest. test/system/vm/guest/build.sh explains why.
  debugfs -R 'dump -p /usr/lib/uring-dontfork.so guest/usr/lib/uring-dontfork.so' "$guest/root.img"
  echo /usr/lib/uring-dontfork.so > ld.so.preload && add_files guest/etc ld.so.preload
fi
add_files loop/usr/lib/dmiod/csi "$root"/dist/csi-test/*
