#!/bin/bash
# The init process of the cluster's outer namespaces, which cluster.sh starts. It creates the network bridge and runs
# etcd, the API server, the controller manager and the scheduler. When this process exits, the kernel kills every
# process of the cluster.
set -eu
cd "$CLUSTER"
ip link set lo up
ip link add lan address 02:00:00:00:77:01 type bridge
ip address add 10.77.0.1/24 dev lan
ip link set lan up

etcd --data-dir etcd --unsafe-no-fsync --log-level warn > etcd.log 2>&1 &
# The cluster has no kube-proxy. Pods can still reach the API server, because the server's real address and port are
# those of the `kubernetes` service: the first address of the service range, and port 443.
kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.77.0.1 --secure-port 443 \
  --service-cluster-ip-range 10.77.0.0/28 --tls-cert-file api.crt --tls-private-key-file api.key \
  --token-auth-file tokens.csv --authorization-mode Node,RBAC --allow-privileged \
  --service-account-issuer https://10.77.0.1 --service-account-key-file api.crt \
  --service-account-signing-key-file api.key --kubelet-preferred-address-types InternalIP > apiserver.log 2>&1 &
echo $! > apiserver.pid
until kubectl --kubeconfig admin.conf --cache-dir cache get --raw /readyz > /dev/null 2>&1; do kill -0 $!; sleep 1; done
kube-controller-manager --kubeconfig admin.conf --leader-elect=false --secure-port 0 --root-ca-file api.crt \
  --service-account-private-key-file api.key --flex-volume-plugin-dir "$CLUSTER/flex" \
  --node-monitor-grace-period "${NODE_GRACE_SECONDS:-50}s" > controller-manager.log 2>&1 &
kube-scheduler --kubeconfig admin.conf --leader-elect=false --secure-port 0 > scheduler.log 2>&1 &
# The tests run outside these namespaces, and reach the API through this socket.
kubectl --kubeconfig admin.conf proxy --unix-socket api.sock > proxy.log 2>&1 &
sleep "${LIFETIME:-3600}" &
wait $!
