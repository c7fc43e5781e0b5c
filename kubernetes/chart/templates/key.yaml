{{- /*
The pre-shared key never changes while the driver is installed. Nodes with different keys cannot reach each other's legs,
so the first pod with a new key would never become Ready.
*/}}
{{- $namespace := .Release.Namespace }}
{{- if not (or .Values.existingSecret (lookup "v1" "Namespace" "" "kube-system")) }}
{{- fail (print "cannot generate the pre-shared key without a cluster, because every rendering would change the key. "
  "Provide a Secret as values.yaml describes, and set existingSecret. For a dry run, use --dry-run=server.") }}
{{- end }}

{{- /* The Secret that the installed node pods use, if there are any. */}}
{{- $oldName := "" }}
{{- range lookup "apps/v1" "DaemonSet" $namespace "dmiod-node" | dig "spec" "template" "spec" "volumes" list }}
{{- range dig "projected" "sources" list . }}
{{- $oldName = dig "secret" "name" $oldName . }}
{{- end }}
{{- end }}

{{- $name := include "dmiod.secret" . }}
{{- $key := lookup "v1" "Secret" $namespace $name | dig "data" "keys" "" }}
{{- $isCreated := not (or .Values.existingSecret $key) }}
{{- if and $oldName (or $isCreated (ne $name $oldName)) }}
{{- $oldKey := lookup "v1" "Secret" $namespace $oldName | dig "data" "keys" "" }}
{{- if not $oldKey }}
{{- fail (print "cannot keep the pre-shared key, because the Secret " $oldName " that the node pods use is missing or has "
  "no entry `keys`. Create that entry from /etc/dmiod/keys of a running node pod. If that fails, stop the pods "
  "that use volumes, uninstall the chart and install it again, which deletes no data.") }}
{{- else if $isCreated }}
{{- $key = $oldKey }}
{{- else if ne (b64dec $key | trim) (b64dec $oldKey | trim) }}
{{- fail (print "cannot switch to the Secret " $name ", because it does not have the pre-shared key that the nodes use. "
  "Copy the entry `keys` from the Secret " $oldName " to it, or set existingSecret=" $oldName ".") }}
{{- end }}
{{- end }}

{{- /* The Secret stays in the release even if existingSecret is set, because Helm would delete one that lacks `keep`. */}}
{{- $secret := lookup "v1" "Secret" $namespace "dmiod-keys" }}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $secret }}
{{- if or (not .Values.existingSecret) (eq $owner .Release.Name) }}
apiVersion: v1
kind: Secret
metadata:
  name: dmiod-keys
  namespace: {{ $namespace }}
  annotations:
    helm.sh/resource-policy: keep
data:
  keys: {{ dig "data" "keys" "" $secret | default $key | default (printf "dmiod:%s\n" (randBytes 48 | sha256sum) | b64enc) }}
{{- end }}
