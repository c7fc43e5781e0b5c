{{- /* Each sidecar's flags. With --strict-topology, the provisioner names only the scheduler's node. */}}
{{- $sidecars := dict
  "provisioner" (list "--extra-create-metadata" "--strict-topology" "--default-fstype=ext4"
    "--enable-capacity" "--capacity-ownerref-level=2" "--capacity-poll-interval=15s")
  "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if include "dmiod.hasSnapshots" . }}
{{- $_ := set $sidecars "snapshotter" (list "--extra-create-metadata" "--feature-gates=CSIVolumeGroupSnapshot=false") }}
{{- end }}
{{- $labels := list }}
{{- range $key, $value := .Values.storageNodeSelector }}
{{- $labels = append $labels (printf "%s=%v" $key $value) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dmiod-controller
  namespace: {{ .Release.Namespace }}
spec:
  replicas: {{ .Values.controller.replicas }}
  # An additional pod would find no node in a cluster that has as many nodes as replicas.
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels: {{ include "dmiod.labels" "controller" }}
  template:
    metadata:
      labels: {{ include "dmiod.labels" "controller" }}
      {{- with include "dmiod.metricsPort" . }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: {{ quote . }}}
      {{- end }}
    spec:
      serviceAccountName: dmiod-controller
      priorityClassName: system-cluster-critical
      # One replica must survive the loss of a node, because the controller releases that node's volumes.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ include "dmiod.labels" "controller" }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.controller.nodeSelector | toJson }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: controller
          {{- include "dmiod.image" . | nindent 10 }}
          command: [dmiod-csi, controller]
          args:
            - --endpoint=/csi/csi.sock
            - --replace-leg-after={{ int64 .Values.replaceLegAfter }}
            - --storage-node-selector={{ join "," $labels }}
          {{- with include "dmiod.metricsPort" . }}
          # An older image ignores this variable, but would refuse a flag.
          env: [{name: METRICS_PORT, value: {{ quote . }}}]
          ports: [{name: metrics, containerPort: {{ . }}}]
          {{- end }}
          livenessProbe: {{ include "dmiod.liveness" "/csi/csi.sock" }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{ include "dmiod.unprivileged" . }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- range $name, $flags := $sidecars }}
        - name: {{ $name }}
          image: {{ get $.Values.sidecars $name | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            # The driver answers a call within 20 seconds, with ABORTED if the work continues in the background. The
            # sidecar then repeats the call, by default after up to five minutes.
            - --timeout=30s
            - --retry-interval-max=30s
            {{- toYaml $flags | nindent 12 }}
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          securityContext: {{ include "dmiod.unprivileged" $ }}
          resources: {{ toJson $.Values.sidecars.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
