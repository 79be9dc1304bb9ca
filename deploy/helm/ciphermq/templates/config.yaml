apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "ciphermq.labels" (list $ "broker") | nindent 4 }}
data:
  config.toml: |
    {{- include "ciphermq.config" . | nindent 4 }}
