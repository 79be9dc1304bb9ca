{{/* The labels of one workload: (list $ "broker"). */}}
{{- define "ciphermq.labels" -}}
app.kubernetes.io/name: ciphermq
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "ciphermq.pod" -}}
# The links of a Service named ciphermq would be variables that begin with CIPHERMQ_.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
securityContext:
  runAsNonRoot: true
  {{- /* The reused values of 2.0.0b2 lack both keys, which is no request for an assigned uid. */}}
  {{- with hasKey .Values "automountServiceAccountToken" | ternary .Values.uid (.Values.uid | default 7443) }}
  runAsUser: {{ int64 . }}
  runAsGroup: {{ int64 . }}
  # The files of a Secret belong to root: this group reads them, and writes to the volumes.
  fsGroup: {{ int64 . }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "ciphermq.container" -}}
{{- /* toString would write the tag 20270104 as 2.0270104e+07. */ -}}
image: {{ printf "%s:%s" .Values.image.repository (toJson .Values.image.tag | trimAll "\"") | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A Secret's volume. Mode 0440: private keys that everybody can read are refused. */}}
{{- define "ciphermq.secret" -}}
secret: {secretName: {{ quote . }}, defaultMode: 288}
{{- end }}

{{- define "ciphermq.defaults" -}}
server:
  address: 0.0.0.0:7443
  drain_seconds: 10
tls:
  cert_path: /etc/ciphermq/secret/server.crt
  key_path: /etc/ciphermq/secret/server.key
  ca_cert_path: /etc/ciphermq/secret/ca.crt
  crl_path: /etc/ciphermq/secret/crl.pem
storage:
  directory: /var/lib/ciphermq/data
  {{- if not (dig "storage" "at_rest_key_command" "" .Values.config) }}
  at_rest_key_path: /etc/ciphermq/secret/at-rest.key
  {{- end }}
logging:
  directory: ""
http:
  address: 0.0.0.0:7480
access:
  foreign_dead_letters: refuse
{{- end }}

{{- define "ciphermq.config" -}}
{{ mergeOverwrite (include "ciphermq.defaults" . | fromYaml) (deepCopy .Values.config) | toToml }}
{{- end }}
