# What wakes an operator, and what doesn't: `promtool test rules` runs this against the alert rules.
rule_files: [../../deploy/prometheus-alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a broker that is well
    interval: 1m
    input_series:
      - series: up{job="ciphermq", instance="a"}
        values: 1x60
      - series: ciphermq_ready{instance="a"}
        values: 1x60
      - series: ciphermq_disk_free_bytes{instance="a"}
        values: 50x60
      - series: ciphermq_disk_bytes{instance="a"}
        values: 100x60
      - series: ciphermq_certificate_remaining_seconds{instance="a", what="client_certificate"}
        values: 1296000x60  # 15 days
      - series: ciphermq_messages_dead_total{instance="a", reason="expired"}
        values: 7x60
      # A dead-letter queue has no consumer, and that is how it should be.
      - series: ciphermq_queue_messages_ready{instance="a", queue="dead.bob"}
        values: 7x60
      - series: ciphermq_queue_consumers{instance="a", queue="dead.bob"}
        values: 0x60
      - series: ciphermq_queue_oldest_ready_seconds{instance="a", queue="dead.bob"}
        values: 5000x60
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 50m
        exp_samples: [{labels: "{}", value: 0}]

  - name: everything that can go wrong with a broker
    interval: 1m
    input_series:
      - series: up{job="ciphermq", instance="gone"}
        values: 1x9 0x60
      - series: ciphermq_ready{instance="a"}
        values: 0x90
      - series: ciphermq_disk_free_bytes{instance="a"}
        values: 9x90
      - series: ciphermq_disk_bytes{instance="a"}
        values: 100x90
      - series: ciphermq_certificate_remaining_seconds{instance="a", what="certificate"}
        values: 1166400x90  # 13.5 days
      - series: ciphermq_certificate_remaining_seconds{instance="a", what="client_certificate"}
        values: 432000x90
      - series: ciphermq_messages_dead_total{instance="a", reason="timeout"}
        values: 0x55 5x30
      # A reason's series begins with its first dead letters.
      - series: ciphermq_messages_dead_total{instance="a", reason="expired"}
        values: _x55 500x30
      - series: ciphermq_queue_messages_ready{instance="a", queue="bob"}
        values: 3x90
      - series: ciphermq_queue_consumers{instance="a", queue="bob"}
        values: 0x90
      - series: ciphermq_queue_oldest_ready_seconds{instance="a", queue="bob"}
        values: 0+60x90
      - series: ciphermq_queue_messages_ready{instance="a", queue="carol"}
        values: 3x90
      - series: ciphermq_queue_consumers{instance="a", queue="carol"}
        values: 2x90
      - series: ciphermq_queue_oldest_ready_seconds{instance="a", queue="carol"}
        values: 0+60x90
      - series: ciphermq_journal_sync_seconds_bucket{instance="a", le="0.5"}
        values: 0+90x90
      - series: ciphermq_journal_sync_seconds_bucket{instance="a", le="1"}
        values: 0+100x90
      - series: ciphermq_journal_sync_seconds_bucket{instance="a", le="+Inf"}
        values: 0+100x90
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="CipherMQDown"}', value: 1}
          - {labels: '{alertname="CipherMQNotReady"}', value: 1}
          - {labels: '{alertname="CipherMQDiskFillsUp"}', value: 1}
          - {labels: '{alertname="CipherMQSlowDisk"}', value: 1}
          - {labels: '{alertname="CipherMQQueueWithoutConsumer", queue="bob"}', value: 1}
          - {labels: '{alertname="CipherMQQueueFallsBehind", queue="carol"}', value: 1}
          - {labels: '{alertname="CipherMQDeadLetters"}', value: 2}
          - {labels: '{alertname="CipherMQCertificateEnds"}', value: 2}

  - name: a proxy
    interval: 1m
    input_series:
      - series: up{job="ciphermq-proxy", instance="gone"}
        values: 0x60
      - series: ciphermq_proxy_backend_up{instance="a", backend="rabbit1"}
        values: 1x30 0x30
      - series: ciphermq_proxy_backend_up{instance="a", backend="rabbit2"}
        values: 1x60
      - series: ciphermq_proxy_opened_messages_total{instance="a", queue="q", result="opened"}
        values: 0+9x60
      - series: ciphermq_proxy_opened_messages_total{instance="a", queue="r", result="not-sealed"}
        values: _x30 1x30
      - series: ciphermq_proxy_workers{instance="a"}
        values: 4x60
      - series: ciphermq_proxy_workers_accepting{instance="a"}
        values: 3x60
      - series: ciphermq_proxy_worker_restarts_total{instance="a"}
        values: 0x30 1x30
    promql_expr_test:
      - expr: count by (alertname, backend) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="CipherMQProxyDown"}', value: 1}
          - {labels: '{alertname="CipherMQProxyBackendDown", backend="rabbit1"}', value: 1}
          - {labels: '{alertname="CipherMQProxyRefusesMessages"}', value: 1}
          - {labels: '{alertname="CipherMQProxyWorkersRefuse"}', value: 1}
          - {labels: '{alertname="CipherMQProxyWorkerDied"}', value: 1}
