#!/bin/bash
# Usage: unpack-images.sh DIR [ARCHIVE...]
#
# Imports localhost/busybox:test and the image archives into DIR/containerd, from which cluster.sh clones the image store
# of each node. Importing the images on every node of every cluster would take longer than the tests. TOOLS is the
# directory that ../support/install-tools.sh has filled.
set -eu
cd "$1"
export PATH=${TOOLS:?}/debian/usr/bin:$PATH

# One BusyBox image serves both as the pause image and as the image of test pods.
mkdir -p busybox/bin
cp "$(find "$TOOLS/debian" -path '*bin/busybox')" busybox/bin/
for name in $(busybox/bin/busybox --list); do [ "$name" = busybox ] || ln -s busybox "busybox/bin/$name"; done
tar -C busybox --numeric-owner -cf layer.tar .
cat > config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=/bin"], "Cmd": ["sleep", "infinity"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum < layer.tar | cut -d' ' -f1)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["localhost/busybox:test"], "Layers": ["layer.tar"]}]' > manifest.json
tar -cf busybox.tar manifest.json config.json layer.tar

cat > containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri"]
END
containerd --config containerd.toml --root "$PWD/containerd" --state "$PWD/state" --address "$PWD/socket" \
  > containerd.log 2>&1 &
trap 'kill $! && wait' EXIT
until [ -S socket ]; do kill -0 $!; sleep 0.1; done
for archive in busybox.tar "${@:2}"; do ctr --address "$PWD/socket" -n k8s.io images import "$archive"; done
