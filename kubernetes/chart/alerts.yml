# Prometheus alerting rules for the CSI driver. The chart installs them as a PrometheusRule if the cluster has the
# Prometheus Operator. Otherwise, list this file under `rule_files`. Each replica of the controller serves the same
# series, so every rule aggregates over the replicas, and a restart of one replica does not reset an alert.
groups:
  - name: dmiod-csi
    rules:
      - alert: DmiodMetricsAbsent
        expr: absent(dmiod_csi_up == 1)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No dmiod controller reports the state of the volumes
          description: >-
            No other dmiod alert can fire, and volumes may not fail over. Check the pods of the Deployment
            dmiod-controller, and that Prometheus scrapes them.

      - alert: DmiodVolumeUnavailable
        expr: max by (volume, claim) (dmiod_csi_volume_state{state="Unavailable"}) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Volume {{ or $labels.claim $labels.volume }} serves no I/O
          description: &describe-volume 'For the cause and the next step, run: kubectl describe dmiodvolume {{ $labels.volume }}'

      - alert: DmiodVolumeDegraded
        # This also covers a leg that alternates between failing and resyncing.
        expr: >-
          max by (volume, claim) (dmiod_csi_volume_healthy_legs < dmiod_csi_volume_wanted_legs)
          and on (volume) dmiod_csi_volume_state{state=~"Degraded|Resyncing"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Volume {{ or $labels.claim $labels.volume }} has too few in-sync legs
          description: *describe-volume

      - alert: DmiodVolumeStuck
        expr: max by (volume, claim) (dmiod_csi_volume_error == 1 or dmiod_csi_volume_state{state=~"Creating|Deleting"} == 1)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: An operation on volume {{ or $labels.claim $labels.volume }} does not finish
          description: *describe-volume

      - alert: DmiodVolumeCorrupt
        expr: max by (volume, claim) (dmiod_csi_volume_corrupt_bytes) > 0
        labels: { severity: critical }
        annotations:
          summary: Volume {{ or $labels.claim $labels.volume }} has corruption that no leg can repair
          description: *describe-volume

      - alert: DmiodSnapshotLost
        expr: max by (volume, claim) (dmiod_csi_volume_lost_snapshots) > 0
        labels: { severity: warning }
        annotations:
          summary: Volume {{ or $labels.claim $labels.volume }} has lost a snapshot
          description: *describe-volume

      - alert: DmiodSnapshotStoreStarved
        expr: max by (volume, claim) (dmiod_csi_volume_store_starved) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The snapshot store of volume {{ or $labels.claim $labels.volume }} cannot grow
          description: Writes to the volume fail when the store is full. Delete snapshots, or add space on the nodes of the legs.

      - alert: DmiodNodeUnhealthy
        # Every node with a single-leg volume is unsafe to stop, and a node that only stores legs need not attach volumes.
        # Reachable has its own alert.
        expr: min by (node, condition) (dmiod_csi_node_condition{condition!~"SafeToStop|CanAttach|Reachable"}) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The condition {{ $labels.condition }} of node {{ $labels.node }} is not True
          description: &describe-node 'For the cause, run: kubectl describe dmiodnode {{ $labels.node }}'

      - alert: DmiodNodeUnreachable
        expr: min by (node) (dmiod_csi_node_reachable) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The other nodes cannot reach the legs on node {{ $labels.node }}
          description: Check the firewall and the network of that node for the driver's port.

      - alert: DmiodNodeOutOfSpace
        expr: max by (node) (dmiod_csi_node_full == 1 or dmiod_csi_node_promised_bytes > 1.05 * dmiod_csi_node_usable_bytes)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} lacks space that it has promised to volumes
          description: Remove other files from the filesystem of the data directory, enlarge it, or delete volumes or snapshots.
