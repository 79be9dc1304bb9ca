apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "ciphermq.labels" (list $ "broker") | nindent 4 }}
spec:
  # Two brokers with journals of their own would each have a part of the messages.
  replicas: 1
  # OrderedReady would wait for a pod that is not ready, instead of replacing it with its repair.
  # An existing StatefulSet keeps its policy, since Kubernetes refuses to change it.
  podManagementPolicy: {{ lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "podManagementPolicy" "Parallel" }}
  serviceName: {{ .Release.Name }}-metrics
  selector:
    matchLabels: {{- include "ciphermq.labels" (list $ "broker") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ciphermq.labels" (list $ "broker") | nindent 8 }}
      annotations:
        # A new configuration restarts the broker. It takes up a new Secret without that.
        checksum/config: {{ include "ciphermq.config" . | sha256sum | quote }}
    spec:
      {{- include "ciphermq.pod" . | nindent 6 }}
      automountServiceAccountToken: {{ .Values.automountServiceAccountToken | default false }}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      terminationGracePeriodSeconds: 60
      containers:
        - name: broker
          {{- include "ciphermq.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          command: [sh, -c, "trap 'exit 0' TERM; while sleep 1; do :; done"]
          {{- else }}
          command: [ciphermq, server, --config, /etc/ciphermq/config/config.toml]
          {{- end }}
          workingDir: /var/lib/ciphermq
          env:
            - {name: XDG_STATE_HOME, value: /var/lib/ciphermq/state}
            # The image's value of this variable would override the configuration.
            - {name: CIPHERMQ_SERVER__ADDRESS, value: {{ dig "server" "address" "0.0.0.0:7443" .Values.config | quote }}}
            {{- /* A server-side apply refuses a variable that is listed twice. */}}
            {{- $given := dict }}
            {{- range .Values.env }}
            {{- $_ := set $given (upper .name) true }}
            {{- /* CIPHERMQ_STORAGE holds the section as JSON. From a Secret, it may name anything. */}}
            {{- if and (eq (upper .name) "CIPHERMQ_STORAGE") (or .valueFrom (contains "directory" (lower (toString .value)))) }}
            {{- $_ := set $given "CIPHERMQ_STORAGE__DIRECTORY" true }}
            {{- end }}
            {{- end }}
            {{- if not $given.CIPHERMQ_HOME }}
            # Commands such as `ciphermq health` read server/config.toml in this directory.
            - {name: CIPHERMQ_HOME, value: /etc/ciphermq}
            {{- end }}
            {{- if not $given.CIPHERMQ_STORAGE__DIRECTORY }}
            # Without this variable, `ciphermq restore` would put the data beside the restored
            # config.toml, which this broker doesn't read.
            - {name: CIPHERMQ_STORAGE__DIRECTORY, value: {{ dig "storage" "directory" "/var/lib/ciphermq/data" .Values.config | quote }}}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: cmq, containerPort: 7443}
            - {name: http, containerPort: 7480}
          {{- if not .Values.maintenance }}
          # Recovering a long journal must not count as a hang: allow half an hour.
          startupProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 5
            failureThreshold: 360
          # Not /health/ready: a restart helps neither a full disk nor an expired certificate.
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            timeoutSeconds: 5
          {{- end }}
          resources: {{ toJson .Values.resources }}
          # No subPath: Kubernetes doesn't update such files.
          volumeMounts:
            - {name: config, mountPath: /etc/ciphermq/config, readOnly: true}
            - {name: config, mountPath: /etc/ciphermq/server, readOnly: true}
            - {name: secret, mountPath: /etc/ciphermq/secret, readOnly: true}
            - {name: data, mountPath: /var/lib/ciphermq}
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: {{ .Release.Name }}}
        - name: secret
          {{ include "ciphermq.secret" .Values.secretName }}
        - name: scratch
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
