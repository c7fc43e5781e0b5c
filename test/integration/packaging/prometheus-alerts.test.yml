# Input for `promtool test rules`: which alerts fire, and when. monitoring.test.ts runs this file.
rule_files:
  - ../../../systemd/prometheus-alerts.yml
evaluation_interval: 1m

tests:
  - name: a lasting condition, a brief one, and one that needs no action
    interval: 1m
    input_series:
      - series: 'dmiod_condition{instance="store", device="data", code="leg-down", severity="critical", subject="/b"}'
        values: '1x3 stale'
      - series: 'dmiod_condition{instance="store", device="brief", code="suspended", severity="warning"}'
        values: '1 stale'
      - series: 'dmiod_condition{instance="store", device="new", code="resyncing", severity="info"}'
        values: '1x9'
    alert_rule_test:
      - { eval_time: 0m, alertname: DmiodNeedsAttention, exp_alerts: [] }
      - eval_time: 1m
        alertname: DmiodNeedsAttention
        exp_alerts:
          - exp_labels:
              { severity: critical, instance: store, device: data, code: leg-down, subject: /b }
            exp_annotations:
              summary: 'data on store: leg-down (/b)'
              description: 'For the cause and the next step, run: dmio status data'
      - { eval_time: 5m, alertname: DmiodNeedsAttention, exp_alerts: [] }

  - name: a stuck resync, a progressing one, and a finished one
    interval: 1m
    input_series:
      - series: 'dmiod_resync_running{instance="store", device="stuck"}'
        values: '1x30'
      - series: 'dmiod_resync_done_bytes{instance="store", device="stuck"}'
        values: '0 4096 4096x28'
      - series: 'dmiod_resync_running{instance="store", device="moving"}'
        values: '1x30'
      - series: 'dmiod_resync_done_bytes{instance="store", device="moving"}'
        values: '0+4096x30'
      - series: 'dmiod_resync_running{instance="store", device="done"}'
        values: '1 1 0x28'
      - series: 'dmiod_resync_done_bytes{instance="store", device="done"}'
        values: '4096 4096 stale'
    alert_rule_test:
      - { eval_time: 15m, alertname: DmiodResyncStuck, exp_alerts: [] }
      - eval_time: 20m
        alertname: DmiodResyncStuck
        exp_alerts:
          - exp_labels: { severity: warning, instance: store, device: stuck }
            exp_annotations:
              summary: The resync of stuck on store is not making progress
              description: >-
                No data has been copied for 15 minutes, and a leg stays out of sync until the resync finishes.
                To resume a paused resync or retry unreadable regions, run: dmio resync stuck.
                To check its progress, run: dmio status
                stuck

  - name: a daemon that is not responding
    interval: 1m
    input_series:
      - series: 'up{job="dmiod", instance="store"}'
        values: '1x5 0x10'
    alert_rule_test:
      - { eval_time: 7m, alertname: DmiodDown, exp_alerts: [] }
      - eval_time: 8m
        alertname: DmiodDown
        exp_alerts:
          - exp_labels: { severity: critical, job: dmiod, instance: store }
            exp_annotations:
              summary: dmiod is not responding on store
              description: &down >-
                Client I/O may be blocked or failing. To find the cause, run: systemctl status dmiod.
                To restart the daemon, run: systemctl restart
                dmiod

  - name: Prometheus has no dmiod target
    interval: 1m
    alert_rule_test:
      - eval_time: 2m
        alertname: DmiodDown
        exp_alerts:
          - exp_labels: { severity: critical, job: dmiod }
            exp_annotations:
              summary: dmiod is not responding
              description: *down
