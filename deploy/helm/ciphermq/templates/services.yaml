apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "ciphermq.labels" (list $ "broker") | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  # A broker that is not ready still needs its receivers to empty a full disk, and the CA to renew
  # an expired certificate.
  publishNotReadyAddresses: true
  selector: {{- include "ciphermq.labels" (list $ "broker") | nindent 4 }}
  ports:
    - {name: cmq, port: {{ .Values.service.port }}, targetPort: cmq}
---
# A Service of its own, so that a load balancer for clients doesn't publish the metrics.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-metrics
  labels: {{- include "ciphermq.labels" (list $ "metrics") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "ciphermq.labels" (list $ "broker") | nindent 4 }}
  ports:
    - {name: http, port: 7480, targetPort: http}
{{- if .Values.metrics.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.metrics.labels }}
spec:
  # The job is then "ciphermq", as deploy/prometheus-alerts.yaml expects.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "ciphermq.labels" (list $ "metrics") | nindent 6 }}
  endpoints:
    - {port: http, path: /metrics}
{{- end }}
