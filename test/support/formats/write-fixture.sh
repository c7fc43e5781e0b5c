#!/usr/bin/env bash
# Usage: test/support/formats/write-fixture.sh VERSION
#
# Lets the built programs write VERSION.tar.gz next to this script. A fixture is never regenerated, because it stands for
# the data of that version's users. Add one for each release that changes a format, and list it in fixture.ts.
#
# Each mirror has 4 MiB. Its first MiB holds the byte 1 in the snapshot "one", and 2 in the snapshot "two" and now.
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

start clean
create --mirror a.img b.img --exclusive --leg-timeout 77
dmio create plain --linear plain.img --size 1M
write plain 5 0 1M
dmio backup data backup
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

for host in a b; do
  mkdir -p "$dir/pair/$host"
  printf '[peers]\nhosts = { a = "127.0.79.1", b = "127.0.79.2" }\nkey-file = "%s"\ndirectory = "legs"\n' \
    "$dir/pair/peers.key" >"$dir/pair/$host/dmiod.toml"
done
printf '%064d\n' 0 >"$dir/pair/peers.key"
chmod 600 "$dir/pair/peers.key"
start pair/b --host-name b
b=$!
start pair/a --host-name a
create --on a b
stop $b
write data 3 2M 64K
stop $!

cd "$dir"
for leg in {clean,degraded,crashed}/?.img; do dmio examine "$leg" --json >"$leg.examined"; done
tar --create --gzip --sparse --format=posix --exclude=log --exclude='*.sock' --file "$archive" -- *
sha256sum "$archive"
