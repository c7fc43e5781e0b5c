# A drain ignores the pods of a DaemonSet, so the controller runs this idle pod on each node with legs. The budget never
# allows an eviction. Instead, the controller deletes the pod of a cordoned node once that node is safe to stop.
apiVersion: v1
kind: PodTemplate
metadata:
  name: dmiod-guard
  namespace: {{ .Release.Namespace }}
template:
  metadata:
    labels: {{ include "dmiod.labels" "guard" }}
  spec:
    priorityClassName: system-node-critical
    # Only a running pod blocks a drain, so the pod must not wait for the network plugin.
    hostNetwork: true
    automountServiceAccountToken: false
    terminationGracePeriodSeconds: 1
    tolerations: [{operator: Exists}]
    imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
    securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
    containers:
      - name: guard
        {{- include "dmiod.image" . | nindent 8 }}
        command: [sleep, infinity]
        securityContext: {{ include "dmiod.unprivileged" . }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dmiod-guard
  namespace: {{ .Release.Namespace }}
spec:
  # A budget with neither minAvailable nor maxUnavailable expects no pods, and Kubernetes then allows no disruption.
  # `maxUnavailable: 0` would require an owner with a scale subresource, and a high minAvailable would fire the common
  # alert KubePdbNotEnoughHealthyPods.
  selector:
    matchLabels: {{ include "dmiod.labels" "guard" }}
