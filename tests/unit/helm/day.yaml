# Scenarios that span a day, evaluated every ten minutes to keep the test fast.
rule_files: [../../../helm/raftstorage/files/alerts.yaml]
evaluation_interval: 10m

tests:
  - name: one cluster is down for a day, and another one was uninstalled
    interval: 5m
    input_series:
      - {series: 'raftstorage_node_term{namespace="db", job="objects", instance="a"}', values: '3x10 stale _x277 3x10'}
      - {series: 'up{namespace="db", job="objects", instance="a"}', values: '1x10 0x277 1x11'}
      - {series: 'raftstorage_node_term{namespace="db", job="former", instance="a"}', values: '3x10 stale'}
      - {series: 'up{namespace="db", job="former", instance="a"}', values: '1x10 stale'}
      - {series: 'up{namespace="db", job="other", instance="a"}', values: '0x300'}
    alert_rule_test:
      - alertname: RaftStorageDown
        eval_time: 5h
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, namespace: db, job: objects}
            exp_annotations: &objects
              summary: Prometheus cannot scrape any node of objects.
              runbook: docs/operations/alerts.md#raftstoragedown
          - exp_labels: {severity: critical, feature: core, namespace: db, job: former}
            exp_annotations:
              summary: Prometheus cannot scrape any node of former.
              runbook: docs/operations/alerts.md#raftstoragedown
      - alertname: RaftStorageDown
        eval_time: 23h
        exp_alerts:
          - exp_labels: {severity: critical, feature: core, namespace: db, job: objects}
            exp_annotations: *objects
      - {alertname: RaftStorageDown, eval_time: 24h30m, exp_alerts: []}
