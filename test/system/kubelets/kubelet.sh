#!/bin/bash
# Usage: kubelet.sh NUMBER KUBECONFIG
#
# Runs containerd and the kubelet of node nNUMBER, either in namespaces or in a guest. The cluster cannot pull images, so
# /var/lib/containerd must already have them.
set -eu
mkdir -p /run/cni
# Pods can reach their own node and the API server. Only pods that use hostNetwork can reach other nodes.
cat > /run/cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isGateway": true,
  "ipam": {"type": "host-local", "subnet": "10.78.$1.0/24", "dataDir": "/run/cni/addresses",
    "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat > /run/containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:test"
# Lowering a process's OOM score requires CAP_SYS_RESOURCE. Where that is missing, no pod would start without this.
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "$TOOLS/debian/usr/lib/cni", conf_dir = "/run/cni" }
END
cat > /run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# The kubelet renews its lease after a quarter of this time, which lets tests use a short NODE_GRACE_SECONDS.
nodeLeaseDurationSeconds: 20
failSwapOn: false
failCgroupV1: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
resolvConf: ""
volumePluginDir: /var/lib/kubelet/flex
# Without these settings, a nearly full disk would make the kubelet evict pods and delete the imported images.
evictionHard: {memory.available: 10Mi}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
END
# As in containerd.service, a shutdown of the guest must spare the shims, or containerd would kill all containers at once.
[ ! -d /run/systemd/system ] || as_service="systemd-run --wait -p StandardError=append:/var/log/containerd.log -E PATH=$PATH -p KillMode=process -p Delegate=yes"
${as_service:-} containerd --config /run/containerd.toml >> /var/log/containerd.log 2>&1 &
until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 0.1; done
kubelet --config /run/kubelet.yaml --kubeconfig "$2" --hostname-override "n$1" --node-ip "10.77.0.$((100 + $1))" \
  >> /var/log/kubelet.log 2>&1 &
wait
