# There is no published image: build deploy/Containerfile, and push it to your own registry.
image:
  repository: ciphermq-broker
  tag: latest
  pullPolicy: IfNotPresent
  pullSecrets: []

# The Secret with server.crt, server.key, ca.crt, crl.pem and at-rest.key. The chart doesn't make
# it, since Helm stores a release's values.
secretName: ciphermq-server

# Sections of config.toml, which are merged over the chart's own. The ports in the pod are fixed.
config: {}
# Further variables of the broker, such as a password from a Secret.
env: []

storage:
  size: 10Gi
  # Empty: the cluster's default. It must honour fdatasync, as block storage does.
  className: ""

service:
  type: ClusterIP
  port: 7443
  annotations: {}

metrics:
  # Needs the Prometheus Operator.
  serviceMonitor: false
  labels: {}

resources:
  requests: {cpu: 250m, memory: 512Mi}
serviceAccountName: ""
nodeSelector: {}
tolerations: []

# Workloads to copy. Each secretName is a Secret made of `ciphermq identity mount`.
examples:
  client:
    enabled: false
    secretName: billing-identity
    sender: shop
  sealingProxy:
    enabled: false
    secretName: shop-identity
    rabbitmq: rabbitmq
    queue: orders
    receiver: billing
    applicationImage: shop
