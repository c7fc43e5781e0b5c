#!/bin/bash
# Usage: install-tools.sh DIR conda|debian
#
# Unpacks the programs of the Kubernetes tests into DIR/conda (Kubernetes, etcd and Helm) or DIR/debian (the container
# runtime and BusyBox), unless they are there already. Nothing is installed on the host, and no service is started.
set -eu
mkdir -p "$1" && cd "$1"
# Several test files may ask for the same programs at once.
exec 9> "$2.lock" && flock 9
[ ! -e "$2.done" ] || exit 0
rm -rf "$2"
case $2 in
conda)
  micromamba create -q -y --root-prefix "$PWD/mamba" -p "$PWD/conda" --override-channels -c conda-forge \
    etcd kubernetes-helm kubernetes-{server,node,client}=1.34
  rm -rf mamba ;;
debian)
  packages='containerd runc containernetworking-plugins busybox-static'
  mkdir debian && cd debian
  download() { apt-get -qq -o APT::Sandbox::User="$(id -un)" download $packages; }
  # A new machine has no package lists, and old lists name versions that the mirror no longer has.
  download 2> /dev/null || { apt-get -qq update && download; }
  for deb in *.deb; do dpkg -x "$deb" . && rm "$deb"; done
  cd .. ;;
esac
touch "$2.done"
