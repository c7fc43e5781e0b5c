# The image that kubernetes/Containerfile builds. The tag defaults to the chart's appVersion.
image:
  repository: ""
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The directory on each node for leg files and dmiod's state. It must be on ext4 or XFS. Do not change it while volumes
# exist, because the driver would no longer find their legs.
dataDir: /var/lib/dmiod-csi
# The kubelet's root directory on the nodes.
kubeletDir: /var/lib/kubelet
# The directory with the kernel modules of the nodes, from which the driver loads nbd.
modulesDir: /lib/modules
# The TCP port on which each node serves its legs to the other nodes.
port: 10810
# The TCP port on which each node serves dmiod's own metrics, without authentication. 0 turns them off.
metricsPort: 0
# Labels for the PodMonitor and the PrometheusRule, which the chart creates if the cluster has the Prometheus Operator.
# By default, kube-prometheus-stack selects only objects with the label `release: NAME_OF_ITS_RELEASE`.
monitoringLabels: {}
# The name of a Secret whose entry `keys` is the line `dmiod:` followed by 64 hexadecimal digits. By default, the chart
# generates this pre-shared key in the Secret dmiod-keys, which it never deletes. Helm refuses an upgrade to another key.
# Tools that render the chart without a cluster, such as Argo CD, must set this value, and cannot make that check. To hand
# an installed release over to such a tool, name the Secret that is in use, such as dmiod-keys.
existingSecret: ""
# Only nodes with these labels store legs, even if they are tainted. Pods on the other nodes can still use the volumes.
storageNodeSelector: {}
# The number of seconds after which an unreachable leg is replaced by a new leg on another node.
replaceLegAfter: 1800

# The StorageClass. Kubernetes does not allow its parameters to change, so create further classes for other settings.
storageClass:
  create: true
  name: dmiod
  isDefault: false
  reclaimPolicy: Delete
  legs: 2
  failover: automatic
  verifyReads: true
  fsType: ext4

# Whether to run the snapshotter and create the VolumeSnapshotClass: true, false, or auto to do so if the cluster has
# the snapshot CRDs.
snapshots: auto

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  resources:
    requests: {cpu: 10m, memory: 32Mi}

controller:
  # Failover needs a running controller, so a single replica delays failover when its own node dies.
  replicas: 2
  # The port in the pod network on which the state of volumes and nodes is served as Prometheus metrics, without
  # authentication. 0 turns these metrics off.
  metricsPort: 10812
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 128Mi}

node:
  # A pod can use a volume only on the nodes that match this selector.
  nodeSelector: {}
  tolerations:
    - operator: Exists
  # Set no memory limit for dmiod, because all I/O on the node pauses when the daemon is killed.
  dmiodResources:
    requests: {cpu: 100m, memory: 256Mi}
  agentResources:
    requests: {cpu: 10m, memory: 128Mi}
