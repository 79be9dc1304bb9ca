{{- with .Values.examples.rotatingClient }}
{{- if .enabled }}
# A receiver whose sealing keys rotate. The keys are on a volume claim and in no Secret, so that the
# client can delete them. Its first pod waits until they have been copied there.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $.Release.Name }}-rotating-client
spec:
  podManagementPolicy: Parallel
  serviceName: {{ $.Release.Name }}-rotating-client
  selector:
    matchLabels: {{- include "ciphermq.labels" (list $ "rotating-client") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ciphermq.labels" (list $ "rotating-client") | nindent 8 }}
    spec:
      {{- include "ciphermq.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      initContainers:
        - name: keys
          {{- include "ciphermq.container" $ | nindent 10 }}
          command: [sh, -c, "trap 'exit 143' TERM; until [ -d /var/lib/ciphermq/state ]; do sleep 1; done"]
          volumeMounts:
            - {name: state, mountPath: /var/lib/ciphermq}
      containers:
        - name: client
          {{- include "ciphermq.container" $ | nindent 10 }}
          command: [ciphermq, receive, --from, {{ quote .sender }}]
          env:
            - {name: CIPHERMQ_IDENTITY, value: /etc/ciphermq/identity}
            - {name: CIPHERMQ_STATE_HOME, value: /var/lib/ciphermq/state}
          volumeMounts:
            - {name: identity, mountPath: /etc/ciphermq/identity, readOnly: true}
            - {name: state, mountPath: /var/lib/ciphermq}
      volumes:
        - name: identity
          {{ include "ciphermq.secret" .secretName }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: 1Gi}
{{- end }}
{{- end }}
