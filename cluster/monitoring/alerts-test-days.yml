# promtool test rules alerts-test-days.yml
# The cases that last over a day. promtool evaluates every rule at every step, so steps are longer here.
rule_files:
  - alerts.yml

evaluation_interval: 5m

tests:
  - name: backups stop, and the node that served the last one is down
    interval: 1h
    input_series:
      - {series: 'crowd_last_backup_timestamp_seconds{job="crowd", instance="a"}', values: "3600x3 stale"}
      - {series: 'crowd_last_backup_timestamp_seconds{job="crowd", instance="b"}', values: "0x30 111600x5"}
    alert_rule_test:
      - {alertname: CrowdBackupTooOld, eval_time: 26h, exp_alerts: []}
      - alertname: CrowdBackupTooOld
        eval_time: 29h
        exp_alerts:
          - exp_labels: {job: crowd, severity: ticket}
            exp_annotations:
              summary: "crowd has had no verified backup for more than 26 hours"
              runbook_url: docs/reference/alerts.md#crowdbackuptooold
      - {alertname: CrowdBackupTooOld, eval_time: 32h, exp_alerts: []}

  - name: a repair is reported for a day
    interval: 1m
    input_series:
      - {series: 'crowd_journal_mended_total{job="crowd", instance="a"}', values: "0x10 1x1500"}
      - {series: 'crowd_journal_damaged_entries{job="crowd", instance="a"}', values: "0x1510"}
    alert_rule_test:
      - alertname: CrowdDiskDamaged
        eval_time: 23h
        exp_alerts:
          - exp_labels: {job: crowd, instance: a, severity: ticket}
            exp_annotations:
              summary: a found corrupt data on its disk
              runbook_url: docs/reference/alerts.md#crowddiskdamaged
      - {alertname: CrowdDiskDamaged, eval_time: 25h, exp_alerts: []}
