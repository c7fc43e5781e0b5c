# Prometheus alerting rules for dmiod. List this file under `rule_files` in prometheus.yml. The rules assume that
# the scrape job is named "dmiod", as in docs/tasks/monitoring.md.
groups:
  - name: dmiod
    rules:
      - alert: DmiodDown
        expr: up{job="dmiod"} == 0 or absent(up{job="dmiod"})
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: dmiod is not responding{{ with $labels.instance }} on {{ . }}{{ end }}
          description: >-
            Client I/O may be blocked or failing. To find the cause, run: systemctl status dmiod.
            To restart the daemon, run: systemctl restart dmiod

      - alert: DmiodNeedsAttention
        # The metric supplies the label `severity`, which is `critical` or `warning`.
        expr: dmiod_condition{severity!="info"} == 1
        for: 1m
        annotations:
          summary: '{{ $labels.device }} on {{ $labels.instance }}: {{ $labels.code }}{{ with $labels.subject }} ({{ . }}){{ end }}'
          description: >-
            For the cause and the next step, run: dmio status {{ $labels.device }}

      - alert: DmiodResyncStuck
        # The range still contains samples after a resync has finished, so also check that one is running.
        expr: changes(dmiod_resync_done_bytes[5m]) == 0 and dmiod_resync_running == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The resync of {{ $labels.device }} on {{ $labels.instance }} is not making progress
          description: >-
            No data has been copied for 15 minutes, and a leg stays out of sync until the resync finishes.
            To resume a paused resync or retry unreadable regions, run: dmio resync {{ $labels.device }}.
            To check its progress, run: dmio status {{ $labels.device }}
