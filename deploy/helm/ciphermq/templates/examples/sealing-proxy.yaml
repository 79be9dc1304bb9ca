{{- with .Values.examples.sealingProxy }}
{{- if .enabled }}
# An application in any language, which publishes to RabbitMQ through a sealing proxy in its pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-sealing-proxy
data:
  proxy.toml: |
    default = { backend = "rabbitmq" }
    backends.rabbitmq = { datacenter = "dc1", host = {{ quote .rabbitmq }}, port = 5672 }
    # Plaintext stays on the pod's loopback.
    listeners = [{ address = "127.0.0.1", port = 5673 }]

    [sealing]
    identity = "/etc/ciphermq/identity"
    keys = "cmq://{{ $.Release.Name }}.{{ $.Release.Namespace }}.svc:{{ $.Values.service.port }}"
    publish = [{ name = {{ quote .queue }}, vhost = "/", exchange = "", routing_key = {{ quote .queue }}, receivers = [{{ quote .receiver }}] }]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-sealing-proxy
spec:
  selector:
    matchLabels: {{- include "ciphermq.labels" (list $ "sealing-proxy") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ciphermq.labels" (list $ "sealing-proxy") | nindent 8 }}
    spec:
      {{- include "ciphermq.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      # A sidecar (Kubernetes 1.29) starts before the application, and stops after it.
      initContainers:
        - name: proxy
          restartPolicy: Always
          {{- include "ciphermq.container" $ | nindent 10 }}
          command:
            - ciphermq-proxy
            - --config=/etc/ciphermq/config/proxy.toml
            - --control=/run/ciphermq/control
            - "--metrics={{ dig "http" "address" "0.0.0.0" $.Values.config | trimSuffix ":7480" }}:7481"
            - --workers=1
          env:
            - {name: CIPHERMQ_STATE_HOME, value: /var/lib/ciphermq}
          ports:
            - {name: http, containerPort: 7481}
          startupProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 1
            failureThreshold: 120
          # The application's container gets neither the identity nor the control socket.
          volumeMounts:
            - {name: config, mountPath: /etc/ciphermq/config, readOnly: true}
            - {name: identity, mountPath: /etc/ciphermq/identity, readOnly: true}
            - {name: state, mountPath: /var/lib/ciphermq}
            - {name: run, mountPath: /run/ciphermq}
      containers:
        - name: application
          image: {{ quote .applicationImage }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          env:
            - {name: AMQP_HOST, value: "127.0.0.1"}
            - {name: AMQP_PORT, value: "5673"}
      volumes:
        - name: config
          configMap: {name: {{ $.Release.Name }}-sealing-proxy}
        - name: identity
          {{ include "ciphermq.secret" .secretName }}
        - name: state
          emptyDir: {}
        - name: run
          emptyDir: {}
{{- end }}
{{- end }}
