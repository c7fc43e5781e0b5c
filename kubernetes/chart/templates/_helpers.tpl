{{/* The driver's name, which must equal the constant in kubernetes/api/resources.ts. */}}
{{- define "dmiod.driver" -}}
csi.dmiod.io
{{- end }}

{{/* The image and its pull policy, as fields of a container. */}}
{{- define "dmiod.image" -}}
{{- $hint := "image.repository is not set. Build and push the image as docs/setup/kubernetes.md describes, then add: " }}
{{- $repository := required (print $hint "--set image.repository=REGISTRY/dmiod") .Values.image.repository -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* The name of the Secret with the pre-shared key. */}}
{{- define "dmiod.secret" -}}
{{ .Values.existingSecret | default "dmiod-keys" }}
{{- end }}

{{/* The labels that select the pods of a component. The argument is the component's name. */}}
{{- define "dmiod.labels" -}}
{app.kubernetes.io/name: dmiod, app.kubernetes.io/component: {{ . }}}
{{- end }}

{{/* Expands to "true" if snapshots are enabled, and otherwise to nothing. */}}
{{- define "dmiod.hasSnapshots" -}}
{{- $setting := toString .Values.snapshots }}
{{- $hasCrds := .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1/VolumeSnapshotClass" }}
{{- if or (eq $setting "true") (and (eq $setting "auto") $hasCrds) }}true{{ end }}
{{- end }}

{{/* The security context of the containers that need no privileges. */}}
{{- define "dmiod.unprivileged" -}}
{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* Fails if the driver has not touched the given socket for two minutes. */}}
{{- define "dmiod.liveness" -}}
{exec: {command: [sh, -c, '! find "$0" -mmin +2 | grep .', {{ quote . }}]}, periodSeconds: 30, timeoutSeconds: 30, failureThreshold: 4}
{{- end }}

{{/* The port of the controller's metrics, or nothing if they are off. */}}
{{- define "dmiod.metricsPort" -}}
{{- with .Values.controller.metricsPort | int }}{{ . }}{{ end }}
{{- end }}
