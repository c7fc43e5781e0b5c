apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ include "dmiod.driver" . }}
  # Without this object, the kubelet assumes that the remaining volumes need an attacher.
  annotations: {helm.sh/resource-policy: keep}
spec:
  attachRequired: false
  fsGroupPolicy: File
  # The scheduler then uses the CSIStorageCapacity objects that the provisioner publishes.
  storageCapacity: true
{{- with .Values.storageClass }}
{{- if .create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  {{- if .isDefault }}
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  {{- end }}
provisioner: {{ include "dmiod.driver" $ }}
volumeBindingMode: WaitForFirstConsumer
# Only a node that can attach volumes has this label.
allowedTopologies: [{matchLabelExpressions: [{key: {{ include "dmiod.driver" $ }}/enabled, values: ["true"]}]}]
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
parameters:
  legs: {{ .legs | quote }}
  failover: {{ .failover | quote }}
  verifyReads: {{ .verifyReads | quote }}
  csi.storage.k8s.io/fstype: {{ .fsType | quote }}
{{- end }}
{{- end }}
{{- if include "dmiod.hasSnapshots" . }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: dmiod
driver: {{ include "dmiod.driver" . }}
deletionPolicy: Delete
{{- end }}
