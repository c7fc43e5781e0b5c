{{- if include "dmiod.metricsPort" . }}
{{- if .Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PodMonitor" }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: dmiod-controller
  namespace: {{ .Release.Namespace }}
  labels: {{ .Values.monitoringLabels | default dict | toJson }}
spec:
  selector:
    matchLabels: {{ include "dmiod.labels" "controller" }}
  podMetricsEndpoints:
    # The label `node` names the node that a series describes, and not that of the controller.
    - {port: metrics, honorLabels: true}
{{- end }}
{{- if .Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PrometheusRule" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: dmiod
  namespace: {{ .Release.Namespace }}
  labels: {{ .Values.monitoringLabels | default dict | toJson }}
spec:
  {{- .Files.Get "alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
