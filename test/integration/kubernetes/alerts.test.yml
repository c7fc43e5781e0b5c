# Input for `promtool test rules`, which metrics.test.ts runs.
rule_files:
  - ../../../kubernetes/chart/alerts.yml

tests:
  - name: the metrics are absent only if no replica reaches the API server
    interval: 1m
    input_series:
      - { series: 'dmiod_csi_up{pod="one"}', values: '0x30' }
      - { series: 'dmiod_csi_up{pod="two"}', values: '1x10 stale' }
    alert_rule_test:
      - { eval_time: 15m, alertname: DmiodMetricsAbsent, exp_alerts: [] }
      - eval_time: 16m
        alertname: DmiodMetricsAbsent
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No dmiod controller reports the state of the volumes
              description: No other dmiod alert can fire, and volumes may not fail over. Check the pods of the Deployment dmiod-controller, and that Prometheus scrapes them.

  - name: two replicas raise one alert, which outlasts the first replica
    interval: 1m
    input_series:
      - series: 'dmiod_csi_volume_state{pod="one", volume="v", claim="default/data", state="Unavailable"}'
        values: '1 1 stale'
      - series: 'dmiod_csi_volume_state{pod="two", volume="v", claim="default/data", state="Unavailable"}'
        values: '_ 1x9'
    alert_rule_test:
      - { eval_time: 1m, alertname: DmiodVolumeUnavailable, exp_alerts: [] }
      - eval_time: 2m
        alertname: DmiodVolumeUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, volume: v, claim: default/data }
            exp_annotations:
              summary: Volume default/data serves no I/O
              description: 'For the cause and the next step, run: kubectl describe dmiodvolume v'

  - name: each problem of a volume raises its alert, and a healthy volume raises none
    interval: 1m
    input_series:
      - { series: 'dmiod_csi_volume_state{volume="flaps", state="Degraded"}', values: '1x7 0x90' }
      - { series: 'dmiod_csi_volume_state{volume="flaps", state="Resyncing"}', values: '0x7 1x90' }
      - { series: 'dmiod_csi_volume_healthy_legs{volume="flaps"}', values: '1x90' }
      - { series: 'dmiod_csi_volume_wanted_legs{volume="flaps"}', values: '2x90' }
      - { series: 'dmiod_csi_volume_state{volume="moves", state="Resyncing"}', values: '1x90' }
      - { series: 'dmiod_csi_volume_healthy_legs{volume="moves"}', values: '2x90' }
      - { series: 'dmiod_csi_volume_wanted_legs{volume="moves"}', values: '2x90' }
      - { series: 'dmiod_csi_volume_error{volume="moves"}', values: '0x90' }
      - { series: 'dmiod_csi_volume_state{volume="new", state="Creating"}', values: '1x90' }
      - { series: 'dmiod_csi_volume_error{volume="new"}', values: '0x90' }
      - { series: 'dmiod_csi_volume_error{volume="bad"}', values: '1x90' }
      - { series: 'dmiod_csi_volume_corrupt_bytes{volume="bad"}', values: '4096x90' }
      - { series: 'dmiod_csi_volume_lost_snapshots{volume="bad"}', values: '1x90' }
      - { series: 'dmiod_csi_volume_store_starved{volume="bad"}', values: '1x90' }
    promql_expr_test:
      - eval_time: 15m
        expr: &firing count by (alertname, volume, node, condition) (ALERTS{alertstate="firing", alertname!="DmiodMetricsAbsent"})
        exp_samples:
          - { labels: '{alertname="DmiodVolumeDegraded", volume="flaps"}', value: 1 }
          - { labels: '{alertname="DmiodVolumeCorrupt", volume="bad"}', value: 1 }
          - { labels: '{alertname="DmiodSnapshotLost", volume="bad"}', value: 1 }
          - { labels: '{alertname="DmiodSnapshotStoreStarved", volume="bad"}', value: 1 }
      - eval_time: 60m
        expr: count by (volume) (ALERTS{alertstate="firing", alertname="DmiodVolumeStuck"})
        exp_samples:
          - { labels: '{volume="new"}', value: 1 }
          - { labels: '{volume="bad"}', value: 1 }

  - name: each problem of a node raises its alert, and a healthy node raises none
    interval: 1m
    input_series:
      - { series: 'dmiod_csi_node_condition{node="a", condition="SafeToStop"}', values: '0x9' }
      - { series: 'dmiod_csi_node_condition{node="a", condition="Ready"}', values: '0 1x9' }
      - { series: 'dmiod_csi_node_reachable{node="a"}', values: '1x9' }
      - { series: 'dmiod_csi_node_full{node="a"}', values: '0x9' }
      - { series: 'dmiod_csi_node_promised_bytes{node="a"}', values: '101x9' }
      - { series: 'dmiod_csi_node_usable_bytes{node="a"}', values: '100x9' }
      - { series: 'dmiod_csi_node_condition{node="b", condition="CanStore"}', values: '0x9' }
      - { series: 'dmiod_csi_node_reachable{node="b"}', values: '0x9' }
      - { series: 'dmiod_csi_node_full{node="b"}', values: '1x9' }
      - { series: 'dmiod_csi_node_promised_bytes{node="c"}', values: '120x9' }
      - { series: 'dmiod_csi_node_usable_bytes{node="c"}', values: '100x9' }
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="DmiodNodeUnhealthy", node="b", condition="CanStore"}', value: 1 }
          - { labels: '{alertname="DmiodNodeUnreachable", node="b"}', value: 1 }
          - { labels: '{alertname="DmiodNodeOutOfSpace", node="b"}', value: 1 }
          - { labels: '{alertname="DmiodNodeOutOfSpace", node="c"}', value: 1 }
