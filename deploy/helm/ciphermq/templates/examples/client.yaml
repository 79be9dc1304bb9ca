{{- with .Values.examples.client }}
{{- if .enabled }}
# A receiver that prints its messages. A program that calls `ciphermq.connect()` needs the same
# variables and volumes. The identity's keys must not rotate: see `ciphermq keys schedule --off`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-client
spec:
  selector:
    matchLabels: {{- include "ciphermq.labels" (list $ "client") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ciphermq.labels" (list $ "client") | nindent 8 }}
    spec:
      {{- include "ciphermq.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: client
          {{- include "ciphermq.container" $ | nindent 10 }}
          command: [ciphermq, receive, --from, {{ quote .sender }}]
          env:
            - {name: CIPHERMQ_IDENTITY, value: /etc/ciphermq/identity}
            - {name: CIPHERMQ_STATE_HOME, value: /var/lib/ciphermq}
          volumeMounts:
            - {name: identity, mountPath: /etc/ciphermq/identity, readOnly: true}
            - {name: state, mountPath: /var/lib/ciphermq}
      volumes:
        - name: identity
          {{ include "ciphermq.secret" .secretName }}
        # Each new pod forgets what the last one has learnt. A volume claim remembers it.
        - name: state
          emptyDir: {}
{{- end }}
{{- end }}
