#!/usr/bin/env bash
# Usage: test/support/formats/write-fixture.sh VERSION
#
# Lets the built programs write VERSION.tar.gz next to this script. A fixture is never regenerated, because it stands for
# the data of that version's users. Add one for each release that changes a format, and list it in fixture.ts.
#
# Unless stated otherwise, each mirror has 4 MiB. Its first MiB holds the byte 1 in the snapshot "one", and 2 in the snapshot "two" and now.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
archive=$here/${1:?usage: write-fixture.sh VERSION}.tar.gz
[ ! -e "$archive" ] || { echo "$archive exists, and must never be regenerated" >&2 && exit 1; }
bin=$here/../../../dist/bin
dir=/tmp/dmiod-fixture
mkdir "$dir" && cd "$dir"
trap 'jobs -p | xargs -r kill -9; rm -r "$dir"' EXIT

dmio() { node "$bin/dmio.js" --control control.sock "$@"; }
write() { qemu-io -f raw -c "write -P $2 $3 $4" -c flush "nbd+unix:///$1?socket=$PWD/nbd.sock"; }
# Starts a daemon in the directory $1, and changes to that directory.
start() {
  mkdir -p "$dir/$1" && cd "$dir/$1" && touch dmiod.toml
  node "$bin/dmiod.js" --config dmiod.toml --control control.sock --state-dir state --listen unix:nbd.sock "${@:2}" 2>log &
  until grep -qs '"msg":"ready"' log; do kill -0 $! && sleep 0.1 || exit; done
}
create() {
  dmio create data --size 4M --region-size 64K --snapshot-space 4M "$@"
  write data 1 0 1M
  dmio snapshot create data@one
  dmio snapshot hold data@one
  write data 2 0 1M
  dmio snapshot create data@two
}
stop() { kill "$@" && wait "$@"; }
# Starts the hosts b and a in the directory $1, and changes to that of a. Sets $b to the PID of b.
start_pair() {
  for host in a b; do
    mkdir -p "$dir/$1/$host"
    printf '[peers]\nhosts = { a = "127.0.79.1", b = "127.0.79.2" }\nkey-file = "%s"\ndirectory = "legs"\n' \
      "$dir/$1/peers.key" >"$dir/$1/$host/dmiod.toml"
  done
  printf '%064d\n' 0 >"$dir/$1/peers.key"
  chmod 600 "$dir/$1/peers.key"
  start "$1/b" --host-name b
  b=$!
  start "$1/a" --host-name a
}

start clean
create --mirror a.img b.img --exclusive --leg-timeout 77
dmio create plain --linear plain.img --size 1M
write plain 5 0 1M
dmio backup create data backup
write data 3 2M 64K
dmio scrub data
stop $!

start degraded
create --mirror a.img b.img
dmio leg fail data b.img
write data 3 2M 64K
stop $!

start crashed
create --mirror a.img b.img
write data 3 2M 32K
kill -9 $!
wait $! || true
# A second write to that region was in flight, and has reached only one leg.
printf 'in flight' | dd of=b.img bs=32K seek=65 conv=notrunc

# The legs are disks with a label. This part requires root, and rc.2's archive does not have it.
start labeled
truncate --size 16M a.img b.img
disks=("$(losetup --find --show a.img)" "$(losetup --find --show b.img)")
create --mirror "${disks[@]}"
write data 3 2M 64K
stop $!
losetup --detach "${disks[@]}"
rm -r state

start failed-schedule
create --mirror a.img b.img
dmio snapshot create data@two --label hourly --keep 1 && exit 1
stop $!

# This mirror has 400 MiB, and crashes while its slow disks are being zeroed. They held the byte 170 from 300 to 302 MiB.
start zeroing
daemon=$!
servers=()
for leg in a b; do
  truncate --size 440M $leg.img
  qemu-io -f raw -c 'write -P 170 300M 2M' $leg.img
  nbdkit --foreground --unix $leg.sock --filter=noextents --filter=delay file $leg.img delay-zero=200ms &
  servers+=($!)
  until [ -e $leg.sock ]; do sleep 0.1; done
done
dmio create data --size 400M --force --mirror "nbd+unix:///?socket=$PWD/"{a,b}.sock
write data 7 307300k 4k
dmio status data --json | jq -e '.devices[0].zeroing'
kill -9 $daemon
wait $daemon || true
stop "${servers[@]}"
rm -r state

start_pair pair
create --on a b
stop $b
write data 3 2M 64K
stop $!

# Host b still has a client from before it was declared lost.
start_pair revoked
a=$!
create --on a b
stdbuf -oL qemu-io --image-opts "driver=nbd,server.type=unix,server.path=../b/nbd.sock,export=data,reconnect-delay=600" \
  -c 'write -P 3 2M 64K' -c 'sleep 600000' >log.client &
until grep -qs wrote log.client; do sleep 0.1; done
rm log.client
kill -9 $b
wait $b || true
dmio failover b
rm ../b/log
start revoked/b --host-name b
until dmio status data --json | grep -q writers-revoked; do sleep 0.1; done
kill -9 $a $!
wait $a $! || true

cd "$dir"
for leg in {clean,degraded,crashed}/?.img; do dmio examine "$leg" --json >"$leg.examined"; done
tar --create --gzip --sparse --format=posix --exclude=log --exclude='*.sock*' --file "$archive" -- *
sha256sum "$archive"
