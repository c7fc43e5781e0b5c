apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: dmiod-node
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    matchLabels: {{ include "dmiod.labels" "node" }}
  # A pod is Ready only when its legs are in sync, so an update never stops a leg while its peer is still resyncing.
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {{ include "dmiod.labels" "node" }}
      annotations:
        kubectl.kubernetes.io/default-container: dmiod
    spec:
      serviceAccountName: dmiod-node
      priorityClassName: system-node-critical
      # The kernel's nbd driver accepts netlink requests only from the host's network namespace.
      hostNetwork: true
      # run-dmiod asks the host's systemd whether the node is shutting down.
      hostPID: true
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.node.nodeSelector | toJson }}
      tolerations: {{ toJson .Values.node.tolerations }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      containers:
        # The daemon has its own container, so that a crash of the agent does not pause I/O.
        - name: dmiod
          {{- include "dmiod.image" . | nindent 10 }}
          # The daemon listens on the node's address, which needs brackets if it is an IPv6 address. The file
          # `started` keeps the daemon from waiting for absent leg files after a boot, because the disk is mounted already.
          command:
            - sh
            - -c
            - |
              case $NODE_IP in *:*) NODE_IP=[$NODE_IP] ;; esac
              : > /run/dmiod/started
              exec run-dmiod --listen unix:/run/dmiod/nbd.sock --listen "tcp:$NODE_IP:$0" --state-dir "$1"
              {{- with .Values.metricsPort }} --metrics "$NODE_IP:{{ . }}" --allow-remote-metrics{{ end }}
            - {{ .Values.port | quote }}
            - {{ printf "%s/state" .Values.dataDir | quote }}
          env:
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            # Keeps the attachments and copies of the state off the data disk, so that pods outlive that disk.
            - {name: RUNTIME_DIRECTORY, value: /run/dmiod}
            # glibc would otherwise raise this threshold, and then allocate the unused parts of large tables too.
            - {name: MALLOC_MMAP_THRESHOLD_, value: "131072"}
          ports:
            - {name: nbd, containerPort: {{ .Values.port }}}
            {{- with .Values.metricsPort }}
            - {name: metrics, containerPort: {{ . }}}
            {{- end }}
          # The probe is patient, because killing a busy daemon only adds delay.
          livenessProbe: {exec: {command: [dmio, attached]}, initialDelaySeconds: 60, periodSeconds: 60, timeoutSeconds: 50}
          # The default path is in /dev, where the runtime would create a file on the host.
          terminationMessagePath: /tmp/termination-log
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {privileged: true}
          resources: {{ toJson .Values.node.dmiodResources }}
          volumeMounts: &mounts
            - {name: config, mountPath: /etc/dmiod, readOnly: true}
            - {name: run, mountPath: /run/dmiod}
            - {name: data, mountPath: {{ quote .Values.dataDir }}}
            - {name: dev, mountPath: /dev}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            - {name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: Bidirectional}
        - name: agent
          {{- include "dmiod.image" . | nindent 10 }}
          command: [dmiod-csi, agent]
          args:
            - --node-name=$(NODE_NAME)
            - --host=$(NODE_IP)
            - --port={{ .Values.port }}
            - --data-dir={{ .Values.dataDir }}
            - --kubelet-dir={{ .Values.kubeletDir }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: DATA_DIR, value: {{ quote .Values.dataDir }}}
          livenessProbe: {{ include "dmiod.liveness" (print .Values.kubeletDir "/plugins/" (include "dmiod.driver" .) "/csi.sock") }}
          readinessProbe:
            exec:
              command: [test, -e, /tmp/ready]
            periodSeconds: 5
            timeoutSeconds: 5
          terminationMessagePath: /tmp/termination-log
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {privileged: true}
          resources: {{ toJson .Values.node.agentResources }}
          volumeMounts: *mounts
      volumes:
        - name: config
          projected:
            defaultMode: 0600
            sources:
              - configMap: {name: dmiod-config}
              - secret: {name: {{ include "dmiod.secret" . }}}
        # The host's /run/dmiod belongs to the Debian package, which may be installed as well.
        - {name: run, hostPath: {path: /run/dmiod-csi, type: DirectoryOrCreate}}
        - {name: data, hostPath: {path: {{ quote .Values.dataDir }}, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: modules, hostPath: {path: {{ quote .Values.modulesDir }}}}
        - {name: kubelet, hostPath: {path: {{ quote .Values.kubeletDir }}, type: Directory}}
