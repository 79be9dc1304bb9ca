# Alert rules for the broker and the AMQP proxy. Load them with `rule_files` in prometheus.yml.
# The scrape jobs are named `ciphermq` and `ciphermq-proxy`, as docs/guides/monitoring.md has them.
groups:
  - name: ciphermq
    rules:
      - alert: CipherMQDown
        expr: up{job="ciphermq"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The broker at {{ $labels.instance }} doesn't answer"
          action: "Clients keep their messages and wait. Start the broker and read its log."
      - alert: CipherMQNotReady
        expr: ciphermq_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The broker at {{ $labels.instance }} serves no clients"
          action: "`ciphermq health` says why: an expired certificate, a full disk, a long start."
      - alert: CipherMQDiskFillsUp
        expr: ciphermq_disk_free_bytes / ciphermq_disk_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the journal's disk is free at {{ $labels.instance }}"
          action: "A full disk refuses every message. Find the fullest queue, or enlarge the disk."
      - alert: CipherMQSlowDisk
        expr: histogram_quantile(0.99, rate(ciphermq_journal_sync_seconds_bucket[10m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in 100 writes takes over {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          action: "Each confirmation waits for the disk. Look for other programs that write there."
      - alert: CipherMQQueueWithoutConsumer
        expr: >
          ciphermq_queue_messages_ready{queue!~"dead[.].*"} > 0
          and ciphermq_queue_consumers == 0
          and ciphermq_queue_oldest_ready_seconds > 900
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages wait in {{ $labels.queue }}, and no receiver is connected"
          action: "Start the queue's receiver. Silence the queue if its receiver comes only at times."
      - alert: CipherMQQueueFallsBehind
        expr: >
          ciphermq_queue_oldest_ready_seconds{queue!~"dead[.].*"} > 900
          and ciphermq_queue_consumers > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The first message in {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}"
          action: "The receivers are too slow or stand still. The page says what holds the queue up."
      - alert: CipherMQDeadLetters
        # A reason has no series before its first dead letters, and `increase` doesn't count these.
        expr: >
          sum by (instance, reason) (
            increase(ciphermq_messages_dead_total[15m]) > 0
            or (ciphermq_messages_dead_total unless ciphermq_messages_dead_total offset 15m)
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "New dead letters at {{ $labels.instance }}: {{ $labels.reason }}"
          action: "`ciphermq dead list` shows them; `ciphermq dead redrive` puts them back."
      - alert: CipherMQCertificateEnds
        # what="client_certificate" is the first of all clients' certificates to expire.
        expr: ciphermq_certificate_remaining_seconds / 86400 < 14
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} days left at {{ $labels.instance }}: {{ $labels.what }}"
          action: "`ciphermq status` says what expires, for which clients, and which command renews it."

  - name: ciphermq-proxy
    rules:
      - alert: CipherMQProxyDown
        expr: up{job="ciphermq-proxy"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The proxy at {{ $labels.instance }} doesn't answer"
          action: "Start it and read its log."
      - alert: CipherMQProxyBackendDown
        expr: ciphermq_proxy_backend_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The proxy at {{ $labels.instance }} avoids the broker {{ $labels.backend }}"
          action: "Connections to it fail. New sessions go to the farm's other brokers, if it has any."
      - alert: CipherMQProxyRefusesMessages
        expr: >
          sum by (instance, vhost, queue) (
            increase(ciphermq_proxy_opened_messages_total{result!~"opened|plain"}[15m]) > 0
            or (
              ciphermq_proxy_opened_messages_total{result!~"opened|plain"}
              unless ciphermq_proxy_opened_messages_total offset 15m
            )
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "The proxy at {{ $labels.instance }} can't open messages of {{ $labels.queue }}"
          action: "They are in the queue for refused messages, each with its reason."
      - alert: CipherMQProxyWorkersRefuse
        expr: ciphermq_proxy_workers_accepting < ciphermq_proxy_workers
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Not all workers of the proxy at {{ $labels.instance }} take connections"
          action: "They have as many sessions as the limit of open files allows: raise LimitNOFILE."
      - alert: CipherMQProxyWorkerDied
        expr: increase(ciphermq_proxy_worker_restarts_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A worker of the proxy at {{ $labels.instance }} died, and its clients were cut off"
          action: "Its log says why."
