#!/bin/bash
# Usage: build-images.sh CACHE DIR [GUEST_IMAGE_DIRECTORY]
#
# Builds the image as `npm run package:image` does, without Docker and without a registry, and writes variants of that
# image to DIR. DIR/sidecar.js must be the bundled stand-in for the sidecars, which becomes the entry point. The chart
# overrides the entry point in the driver's containers, so one image serves for all containers.
#
#   DIR/loop.tar    localhost/dmiod:loop, whose agent attaches volumes through nbdfuse and loop devices
#   DIR/guest.tar   localhost/dmiod:guest, with the real agent. Built only if GUEST_IMAGE_DIRECTORY is given.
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

# The base image comes from the host's Debian mirror. It includes nbdfuse, which only the tests need.
if ! buildah inspect --type image localhost/base > /dev/null 2>&1; then
  mirror=$(apt-get indextargets --format '$(REPO_URI) $(RELEASE) $(COMPONENT)' 'Created-By: Packages' |
    sed -n 's/ bookworm main$//p' | sed q)
  mmdebstrap --quiet --variant=apt --include=libnbd-bin,fuse3 --aptopt='Acquire::Languages "none"' \
    --aptopt='Acquire::Retries "5"' --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    bookworm base.tar "deb ${mirror:-http://deb.debian.org/debian} bookworm main"
  container=$(buildah from scratch)
  buildah add -q "$container" base.tar /
  buildah commit -q --rm "$container" localhost/base
  rm base.tar
fi
node "$root/scripts/package-image.js" --builder buildah --base localhost/base --tag localhost/dmiod:test

# Usage: derive NAME [CONFIG_OPTION...]. Adds the files in the directory NAME to the image, and writes NAME.tar.
derive() {
  mkdir -p "$1/usr/lib/dmiod/csi" && cp sidecar.js "$1/usr/lib/dmiod/csi/" && chmod -R go=rX "$1"
  container=$(buildah from localhost/dmiod:test)
  buildah copy -q "$container" "$1" /
  buildah config --cmd '' --entrypoint '["/usr/lib/dmiod/node", "/usr/lib/dmiod/csi/sidecar.js"]' "${@:2}" "$container"
  buildah commit -q --rm "$container" "docker-archive:$1.tar:localhost/dmiod:$1"
}
mkdir -p loop/usr/lib/dmiod/csi && cp "$root"/dist/csi-test/* loop/usr/lib/dmiod/csi/
derive loop
if [ -n "$guest" ]; then
  # Node.js needs this library and a small thread pool in the guest. test/vm/guest/build.sh explains why.
  mkdir -p guest/{etc,usr/lib}
  debugfs -R 'dump /usr/lib/uring-dontfork.so guest/usr/lib/uring-dontfork.so' "$guest/root.img"
  echo /usr/lib/uring-dontfork.so > guest/etc/ld.so.preload
  derive guest --env UV_THREADPOOL_SIZE=4
fi
buildah rmi --prune
