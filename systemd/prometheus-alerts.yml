# Prometheus alerting rules for dmiod. List this file under `rule_files` in prometheus.yml. The rules assume that
# the scrape job is named "dmiod", as in docs/monitoring.md.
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

      - alert: DmiodDeviceFailed
        expr: dmiod_device_state{state="failed"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.device }} on {{ $labels.instance }} has failed'
          description: >-
            Clients receive I/O errors. For the cause and the next step, run: dmio status {{ $labels.device }}

      - alert: DmiodDeviceDegraded
        expr: dmiod_device_state{state="degraded"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.device }} on {{ $labels.instance }} is degraded'
          description: >-
            I/O continues on the remaining legs, with reduced or no redundancy. To see which leg is affected and how to
            restore it, run: dmio status {{ $labels.device }}

      - alert: DmiodLegSlow
        expr: dmiod_leg_slow == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.leg }} of {{ $labels.device }} on {{ $labels.instance }} is slow'
          description: >-
            This leg is much slower than the others and delays writes.
            To compare the legs, run: dmio stats {{ $labels.device }}.
            To replace the leg, run: dmio leg replace {{ $labels.device }} {{ $labels.leg }} NEW

      - alert: DmiodLegsDiffer
        expr: dmiod_legs_differ_bytes > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.device }} on {{ $labels.instance }} has unrepaired mismatches'
          description: >-
            A scrub found {{ $value | humanize1024 }}B of mismatched data. For repair instructions, run:
            dmio status {{ $labels.device }}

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

      - alert: DmiodSnapshotStoreNearlyFull
        expr: dmiod_snapshot_store_used_bytes / dmiod_snapshot_store_capacity_bytes >= 0.8
        labels:
          severity: warning
        annotations:
          summary: The snapshot store of {{ $labels.device }} on {{ $labels.instance }} is nearly full
          description: >-
            When the store is full, snapshots are dropped.
            To enlarge the store, run: dmio resize {{ $labels.device }} --snapshot-space SIZE

      - alert: DmiodSnapshotDropped
        expr: increase(dmiod_snapshots_dropped_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: A snapshot of {{ $labels.device }} on {{ $labels.instance }} was dropped
          description: >-
            The snapshot store was full or damaged. For details, run: dmio snapshot ls {{ $labels.device }}

      - alert: DmiodTransferOverdue
        expr: dmiod_transfer_age_seconds > dmiod_transfer_max_age_seconds
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.kind }} of {{ $labels.device }} on {{ $labels.instance }} is overdue
          description: >-
            The newest copy is older than its limit, so the job may have stopped.
            For details, run: dmio status {{ $labels.device }}

      - alert: DmiodTransferFailed
        expr: dmiod_transfer_failed == 1
        labels:
          severity: warning
        annotations:
          summary: The last {{ $labels.kind }} of {{ $labels.device }} on {{ $labels.instance }} failed
          description: >-
            For the error message, run: dmio status {{ $labels.device }}
