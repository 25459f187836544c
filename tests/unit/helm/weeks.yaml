# Scenarios that span weeks, evaluated hourly to keep the test fast.
rule_files: [../../../helm/raftstorage/files/alerts.yaml]
evaluation_interval: 1h

tests:
  - name: one backup is tested each Sunday, one never, and one was made last week
    interval: 1h
    input_series:
      - {series: 'raftstorage_copy_age_seconds{job="objects", copy="tried"}', values: '60x400'}
      - {series: 'raftstorage_copy_restored{job="objects", copy="tried"}', values: '1x400'}
      - {series: 'raftstorage_copy_trial_age_seconds{job="objects", copy="tried"}', values: '0+3600x167 0+3600x167 0+3600x64'}
      - {series: 'raftstorage_copy_age_seconds{job="objects", copy="never"}', values: '60x400'}
      - {series: 'raftstorage_copy_age_seconds{job="objects", copy="new"}', values: '_x230 60x170'}
    alert_rule_test:
      - {alertname: RaftStorageCopyNotTried, eval_time: 13d, exp_alerts: []}
      - alertname: RaftStorageCopyNotTried
        eval_time: 16d
        exp_alerts:
          - exp_labels: {severity: warning, feature: backup, job: objects, copy: never}
            exp_annotations:
              summary: Backup never of objects has had no test restore for two weeks.
              runbook: docs/operations/alerts.md#raftstoragecopynottried
