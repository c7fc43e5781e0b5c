#!/bin/bash
# Runs a real Kubernetes cluster in Linux namespaces. Requires root and cgroup v1. TOOLS is the directory that
# install-tools.sh has filled, and CLUSTER is a new directory for the cluster's state and logs. Neither may be
# below /run, /var/lib or /var/log, because each node mounts its own directories there.
#
#   cluster.sh up COUNT IMAGES                Start the nodes n1 to nCOUNT with the output of unpack-images.sh.
#   cluster.sh kubectl|helm ...               Run kubectl or helm as the cluster's administrator.
#   cluster.sh power-off|power-on NUMBER      Kill all processes of a node, or boot the node again.
#   cluster.sh disconnect|reconnect NUMBER    Cut or restore the network link of a node.
#   cluster.sh pause-api|resume-api           Stop or continue the API server process.
#   cluster.sh exec NUMBER COMMAND...         Run a command on a node. Number 0 is the control plane.
#   cluster.sh down                           Kill the cluster and remove its cgroups. The directory CLUSTER remains.
#
# The network 10.77.0.0/24 exists only inside the namespaces and has no route to the outside. All nodes run inside the
# control plane's PID namespace and die with it, at the latest after LIFETIME seconds (default 3600).
set -eu
here=$(dirname "$(realpath "$0")")
TOOLS=$(realpath "${TOOLS:?}") CLUSTER=$(realpath -m "${CLUSTER:?}")
export TOOLS CLUSTER PATH=$TOOLS/conda/bin:$TOOLS/debian/usr/bin:$TOOLS/debian/usr/sbin:$PATH
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY

# Each pid file names an `unshare` process, whose only child is the init process of the new namespaces. The PID in a
# node's file is valid in the control plane's PID namespace.
run_on_control_plane() { nsenter -t "$(pgrep -P "$(cat "$CLUSTER/pid")")" -n -m -p --wd="$PWD" "$@"; }
find_node_init() { run_on_control_plane pgrep -P "$(cat "$CLUSTER/n$1/pid")"; }
run_on_node() {
  if [ "$1" = 0 ]; then
    run_on_control_plane "${@:2}"
  else
    run_on_control_plane nsenter -t "$(find_node_init "$1")" -n -m -p -u -i -C "${@:2}"
  fi
}
run_kubectl() { run_on_control_plane kubectl --kubeconfig "$CLUSTER/admin.conf" --cache-dir "$CLUSTER/cache" "$@"; }

fail() { echo "$1" >&2 && exit 1; }

# Repeats a command once per second until it succeeds, and fails after 240 attempts.
wait_for() {
  for _ in $(seq 240); do "$@" > /dev/null 2>&1 && return; sleep 1; done
  fail "timed out while waiting for: $*"
}

# Usage: write_kubeconfig FILE USER GROUP. Also registers the user's new token with the API server.
write_kubeconfig() {
  local token; token=$(openssl rand -hex 16)
  echo "$token,$2,$2,$3" >> "$CLUSTER/tokens.csv"
  cat > "$1" <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "c",
 "clusters": [{"name": "c", "cluster": {"server": "https://10.77.0.1",
   "certificate-authority-data": "$(base64 -w0 "$CLUSTER/api.crt")"}}],
 "users": [{"name": "u", "user": {"token": "$token"}}],
 "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}]}
END
}

# Prints one line for each cgroup hierarchy: the cluster's directory, and the controllers ("-" for cgroup v2). The
# directories are below this process's own cgroups, so that the nodes stay within the caller's resource limits.
list_cgroups() {
  while IFS=: read -r _ controllers path; do
    if [ -n "$controllers" ]; then
      root=$(findmnt -fnt cgroup -O "${controllers%%,*}" -o TARGET)
    else
      root=$(findmnt -fnt cgroup2 -o TARGET)
    fi
    [ -z "$root" ] || echo "${root}${path%/}/kube-$$ ${controllers:--}"
  done < /proc/self/cgroup
}

start_cluster() {
  [ ! -e "$CLUSTER/api.crt" ] || fail "$CLUSTER has been used before. Run 'down' if necessary, and remove it"
  list_cgroups | grep -q " memory$" ||
    fail "the test cluster needs cgroup v1. Boot this host with systemd.unified_cgroup_hierarchy=0"
  local images; images=$(realpath "$2")
  mkdir -p "$CLUSTER" && cd "$CLUSTER" && mkdir -m 777 acks
  list_cgroups > cgroups
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=api \
    -addext subjectAltName=IP:10.77.0.1 -keyout api.key -out api.crt 2> /dev/null
  write_kubeconfig admin.conf admin system:masters
  # Prepare one more node than requested, so that a guest can join later (guest.sh).
  for i in $(seq $(($1 + 1))); do
    mkdir -p "n$i"/{lib,log}
    # The nodes can share the files of the images, which never change, but each needs its own databases.
    cp -al "$images/containerd" "n$i/lib/"
    (cd "$images" && cp --remove-destination --parents containerd/*/*.db "$CLUSTER/n$i/lib/")
    write_kubeconfig "n$i/kubelet.conf" "system:node:n$i" system:nodes
  done
  setsid unshare --net --mount --pid --fork --kill-child --mount-proc bash "$here/control-plane.sh" \
    < /dev/null > control-plane.log 2>&1 &
  echo $! > pid
  wait_for test -e etcd.log
  for i in $(seq "$1"); do power_on "$i"; done
  wait_for run_kubectl get serviceaccount default
  for i in $(seq "$1"); do wait_for run_kubectl wait --for condition=Ready "node/n$i" --timeout 60s; done
}

# Starts a node's init process in new namespaces, and connects the node to the bridge.
power_on() {
  run_on_control_plane bash -ec '
    setsid unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc bash "$0" "$1" \
      < /dev/null >> "$CLUSTER/n$1/log/boot.log" 2>&1 &
    echo $! > "$CLUSTER/n$1/pid"
    until pgrep -P $! > /dev/null; do kill -0 $!; sleep 0.05; done
    ip link add "n$1" type veth peer eth0 netns $!
    ip route replace "10.78.$1.0/24" via "10.77.0.$((100 + $1))"
    ip link set "n$1" master lan up' "$here/node.sh" "$1"
}

# Prints the loop devices that the FUSE driver has created on a node, which would outlive the node's namespaces.
list_loop_devices() { run_on_node "$1" sh -c 'grep -oh "/dev/loop[0-9]*" /run/dmiod-csi/*.loop' 2> /dev/null || true; }

# Keeps the mounts of a running node until this script exits. The last process of a mount namespace unmounts its filesystems.
# If that is nbdfuse, the unmount waits forever for a flush that only this same process could answer.
hold_mounts() {
  local init fd
  init=$(find_node_init "$1" 2> /dev/null) || return 0
  exec {fd}< "/proc/$(pgrep -P "$(cat "$CLUSTER/pid")")/root/proc/$init/ns/mnt"
}

# Removes the link before killing the node, so that its peers see silence instead of closed connections. The host's page
# cache survives, so this does not lose unflushed writes as a real power failure would.
power_off() {
  local devices init
  devices=$(list_loop_devices "$1") init=$(find_node_init "$1")
  hold_mounts "$1"
  run_on_control_plane ip link del "n$1"
  run_on_control_plane kill -9 "$init"
  wait_for run_on_control_plane test ! -e "/proc/$init"
  [ -z "$devices" ] || losetup --detach $devices
}

stop_cluster() {
  local init devices
  devices=$(for disk in "$CLUSTER"/n*/; do list_loop_devices "$(basename "$disk" | cut -c2-)"; done)
  for disk in "$CLUSTER"/n*/; do hold_mounts "$(basename "$disk" | cut -c2-)"; done
  init=$(pgrep -P "$(cat "$CLUSTER/pid")") && kill -9 "$init"
  wait_for test ! -e "/proc/${init:-none}/ns/pid"
  while read -r directory _; do
    [ ! -d "$directory" ] || wait_for find "$directory" -depth -type d -delete
  done < "$CLUSTER/cgroups"
  [ -z "$devices" ] || losetup --detach $devices
  rm "$CLUSTER/pid"
}

case ${1:-} in
up) start_cluster "${@:2}" ;;
down) stop_cluster ;;
kubectl) run_kubectl "${@:2}" ;;
helm) run_on_control_plane env HOME="$CLUSTER" KUBECONFIG="$CLUSTER/admin.conf" helm "${@:2}" ;;
exec) run_on_node "${@:2}" ;;
power-on) power_on "$2" ;;
power-off) power_off "$2" ;;
disconnect) run_on_control_plane ip link set "n$2" nomaster ;;
reconnect) run_on_control_plane ip link set "n$2" master lan ;;
pause-api) run_on_control_plane kill -STOP "$(cat "$CLUSTER/apiserver.pid")" ;;
resume-api) run_on_control_plane kill -CONT "$(cat "$CLUSTER/apiserver.pid")" ;;
*) sed -n '2,/^set/s/^# \?//p' "$0" && exit 2 ;;
esac
