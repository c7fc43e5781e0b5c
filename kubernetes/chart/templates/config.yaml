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
