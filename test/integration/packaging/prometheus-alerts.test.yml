# Input for `promtool test rules`: which alerts fire, and when. monitoring.test.ts runs this file.
rule_files:
  - ../../../systemd/prometheus-alerts.yml
evaluation_interval: 1m

tests:
  - name: a mirror is degraded for five minutes
    interval: 1m
    input_series:
      - series: 'dmiod_device_state{job="dmiod", instance="store", device="data", state="degraded"}'
        values: '1x20'
      - series: 'dmiod_device_state{job="dmiod", instance="store", device="short", state="degraded"}'
        values: '1x3 stale'
      - series: 'up{job="dmiod", instance="store"}'
        values: '1x20'
    alert_rule_test:
      - { eval_time: 4m, alertname: DmiodDeviceDegraded, exp_alerts: [] }
      - eval_time: 5m
        alertname: DmiodDeviceDegraded
        exp_alerts:
          - exp_labels:
              { severity: warning, job: dmiod, instance: store, device: data, state: degraded }
            exp_annotations:
              summary: data on store is degraded
              description: >-
                I/O continues on the remaining legs, with reduced or no redundancy. To see which leg is affected and
                how to restore it, run: dmio status data
      - { eval_time: 10m, alertname: DmiodDown, exp_alerts: [] }

  - name: a device is not served
    interval: 1m
    input_series:
      - series: 'dmiod_device_state{instance="store", device="data", state="failed"}'
        values: '1x5'
    alert_rule_test:
      - eval_time: 1m
        alertname: DmiodDeviceFailed
        exp_alerts:
          - exp_labels: { severity: critical, instance: store, device: data, state: failed }
            exp_annotations:
              summary: data on store has failed
              description: 'Clients receive I/O errors. For the cause and the next step, run: dmio status data'

  - name: a slow leg
    interval: 1m
    input_series:
      - series: 'dmiod_leg_slow{instance="store", device="data", leg="/srv/a.img"}'
        values: '0x5 1x10'
      - series: 'dmiod_leg_slow{instance="store", device="data", leg="/srv/b.img"}'
        values: '0x15'
    alert_rule_test:
      - { eval_time: 10m, alertname: DmiodLegSlow, exp_alerts: [] }
      - eval_time: 11m
        alertname: DmiodLegSlow
        exp_alerts:
          - exp_labels: { severity: warning, instance: store, device: data, leg: /srv/a.img }
            exp_annotations:
              summary: /srv/a.img of data on store is slow
              description: >-
                This leg is much slower than the others and delays writes. To compare the legs, run: dmio stats data.
                To replace the leg, run: dmio leg replace data /srv/a.img NEW

  - name: a scrub has found a difference, and it is repaired
    interval: 1m
    input_series:
      - series: 'dmiod_legs_differ_bytes{instance="store", device="data"}'
        values: '0 1048576 1048576 0'
    alert_rule_test:
      - { eval_time: 0m, alertname: DmiodLegsDiffer, exp_alerts: [] }
      - eval_time: 1m
        alertname: DmiodLegsDiffer
        exp_alerts:
          - exp_labels: { severity: critical, instance: store, device: data }
            exp_annotations:
              summary: data on store has unrepaired mismatches
              description: >-
                A scrub found 1MiB of mismatched data. For repair instructions, run: dmio status data
      - { eval_time: 3m, alertname: DmiodLegsDiffer, exp_alerts: [] }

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

  - name: a snapshot store that fills up
    interval: 1m
    input_series:
      - series: 'dmiod_snapshot_store_capacity_bytes{instance="store", device="data"}'
        values: '100x10'
      - series: 'dmiod_snapshot_store_used_bytes{instance="store", device="data"}'
        values: '70 70 90 0x7'
      - series: 'dmiod_snapshots_dropped_total{instance="store", device="data"}'
        values: '0 0 0 1x7'
    alert_rule_test:
      - { eval_time: 1m, alertname: DmiodSnapshotStoreNearlyFull, exp_alerts: [] }
      - { eval_time: 2m, alertname: DmiodSnapshotDropped, exp_alerts: [] }
      - eval_time: 2m
        alertname: DmiodSnapshotStoreNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, instance: store, device: data }
            exp_annotations:
              summary: The snapshot store of data on store is nearly full
              description: >-
                When the store is full, snapshots are dropped.
                To enlarge the store, run: dmio resize data --snapshot-space SIZE
      - eval_time: 4m
        alertname: DmiodSnapshotDropped
        exp_alerts:
          - exp_labels: { severity: warning, instance: store, device: data }
            exp_annotations:
              summary: A snapshot of data on store was dropped
              description: >-
                The snapshot store was full or damaged. For details, run: dmio snapshot ls data

  - name: a backup that stops, and then fails
    interval: 1m
    input_series:
      - series: 'dmiod_transfer_age_seconds{instance="store", device="data", kind="backup", peer="/b"}'
        values: '0+60x10'
      - series: 'dmiod_transfer_max_age_seconds{instance="store", device="data", kind="backup", peer="/b"}'
        values: '150x10'
      - series: 'dmiod_transfer_failed{instance="store", device="data", kind="backup", peer="/b"}'
        values: '0 0 0 0 1x6'
    alert_rule_test:
      - { eval_time: 2m, alertname: DmiodTransferOverdue, exp_alerts: [] }
      - { eval_time: 3m, alertname: DmiodTransferFailed, exp_alerts: [] }
      - eval_time: 3m
        alertname: DmiodTransferOverdue
        exp_alerts:
          - exp_labels: { severity: warning, instance: store, device: data, kind: backup, peer: /b }
            exp_annotations:
              summary: The backup of data on store is overdue
              description: >-
                The newest copy is older than its limit, so the job may have stopped.
                For details, run: dmio status data
      - eval_time: 4m
        alertname: DmiodTransferFailed
        exp_alerts:
          - exp_labels: { severity: warning, instance: store, device: data, kind: backup, peer: /b }
            exp_annotations:
              summary: The last backup of data on store failed
              description: 'For the error message, run: dmio status data'
