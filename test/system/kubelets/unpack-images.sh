#!/bin/bash
# Usage: unpack-images.sh DIR [ARCHIVE...]
#
# Fills DIR/containerd, from which cluster.sh clones the image store of each node, with localhost/busybox:test, the output
# of build-images.sh and the image archives. Importing the images on every node of every cluster would take longer than
# the tests. TOOLS is the directory that install-tools.sh has filled.
set -eu
cd "$1"
export PATH=${TOOLS:?}/debian/usr/bin:$PATH

cat > containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri"]
END
containerd --config containerd.toml --root "$PWD/containerd" --state "$PWD/state" --address "$PWD/socket" \
  > containerd.log 2>&1 &
trap 'kill $! && wait' EXIT
until [ -S socket ]; do kill -0 $!; sleep 0.1; done
import_archive() { ctr --address "$PWD/socket" -n k8s.io images import "$1"; }

# Usage: import_directory DIRECTORY TAG ENTRY_POINT [VARIABLE]. Imports an image with one empty file, and then moves the
# real files into its unpacked layer. An archive of the real files would be written, hashed and copied several times.
import_directory() {
  local variable=${4:+, \"$4\"}
  touch "$1.marker" && tar -cf layer.tar "$1.marker"
  cat > config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"$variable], "Entrypoint": $3},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum < layer.tar | cut -d' ' -f1)"]}}
END
  echo '[{"Config": "config.json", "RepoTags": ["'"$2"'"], "Layers": ["layer.tar"]}]' > manifest.json
  tar -cf image.tar manifest.json config.json layer.tar
  import_archive image.tar
  mv "$1"/* "$(dirname containerd/*.overlayfs/snapshots/*/fs/"$1.marker")"
}

# One BusyBox image serves both as the pause image and as the image of test pods.
mkdir -p busybox/bin
cp "$(find "$TOOLS/debian" -path '*bin/busybox')" busybox/bin/
for name in $(busybox/bin/busybox --list); do [ "$name" = busybox ] || ln -s busybox "busybox/bin/$name"; done
import_directory busybox localhost/busybox:test '["sleep", "infinity"]'
# The chart overrides the entry point in the driver's containers, so one image serves for the sidecars too.
sidecar='["/usr/bin/node", "/usr/lib/dmiod/csi/sidecar.js"]'
import_directory loop localhost/dmiod:loop "$sidecar"
# Node.js needs a small thread pool in the guest. test/system/vm/guest/build.sh explains why.
[ ! -d guest ] || import_directory guest localhost/dmiod:guest "$sidecar" UV_THREADPOOL_SIZE=4
for archive in "${@:2}"; do import_archive "$archive"; done
