apiVersion: v1
kind: ConfigMap
metadata:
  name: dmiod-config
  namespace: {{ .Release.Namespace }}
data:
  dmiod.toml: |
    allow = ["uid:0", "psk:dmiod"]
    re-add-delay = 2

    [tls]
    mode = "required"
    psk-file = "/etc/dmiod/keys"
    plain-unix = true
---
# The controller lists here the legs that it has given up after their node left the cluster. If the disk returns, its
# agent deletes their files.
apiVersion: v1
kind: ConfigMap
metadata:
  name: dmiod-dropped-legs
  namespace: {{ .Release.Namespace }}
{{- if not .Values.existingSecret }}
{{- /* A new key at every upgrade would separate the updated nodes from the others, so reuse the existing one. */}}
{{- if not (lookup "v1" "Namespace" "" "kube-system") }}
{{- fail (print "cannot generate the pre-shared key without a cluster, because every rendering would change the key. "
  "Create a Secret as values.yaml describes, and set existingSecret. For a dry run, use --dry-run=server.") }}
{{- end }}
{{- $generated := printf "dmiod:%s\n" (randBytes 48 | sha256sum) | b64enc }}
---
apiVersion: v1
kind: Secret
metadata:
  name: dmiod-keys
  namespace: {{ .Release.Namespace }}
data:
  keys: {{ lookup "v1" "Secret" .Release.Namespace "dmiod-keys" | dig "data" "keys" $generated }}
{{- end }}
