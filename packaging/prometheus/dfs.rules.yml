# Alert rules for Prometheus. See docs/reference/alerts.md for causes and remedies.
# Scrape the admin ports of the master, of every chunk server and of the clients that have one.
groups:
  - name: dfs
    rules:
      - alert: DfsMasterDown
        expr: absent(dfs_master_leader_state == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No dfs master is available
      - alert: DfsMasterOnHold
        expr: dfs_master_hold_state == 1
        labels: {severity: critical}
        annotations:
          summary: The dfs master is on hold and refuses changes
      - alert: DfsDataUnavailable
        expr: dfs_master_unavailable_chunks > 0 unless dfs_master_hold_state == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} chunks have no available replica"
      - alert: DfsDataLost
        expr: dfs_master_hopeless_blocks > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} blocks have no intact replica"
      - alert: DfsServerDown
        expr: dfs_master_servers{state="down"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} chunk servers are down"
      - alert: DfsServerCutOff
        expr: dfs_chunkserver_lease_state == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no lease from the master and refuses requests"
      - alert: DfsDiskFailed
        expr: dfs_chunkserver_disk_failed_state == 1 or dfs_master_server_failed_disks > 0
        labels: {severity: warning}
        annotations:
          summary: "A disk on {{ or $labels.server $labels.instance }} has failed"
      - alert: DfsDiskErrors
        expr: increase(dfs_chunkserver_disk_errors_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} {{ $labels.disk }} reports I/O errors"
      - alert: DfsDiskRots
        expr: increase(dfs_chunkserver_damage_found_blocks_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found {{ $value }} corrupt blocks in the last 24 hours"
      - alert: DfsBelowGoal
        expr: dfs_master_below_goal_chunks > 0 unless dfs_master_hold_state == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} chunks have had fewer replicas than their goal for 30 minutes"
      - alert: DfsQuarantine
        expr: dfs_master_quarantined_replicas > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas belong to unknown chunks"
      - alert: DfsReplicasDiverged
        expr: increase(dfs_master_diverged_replicas[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas passed their checksums but differed from their peers"
      - alert: DfsSpaceLow
        expr: dfs_master_free_bytes / dfs_master_size_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Less than 10% of the cluster's space is free
      - alert: DfsDiskFull
        expr: dfs_chunkserver_disk_free_bytes / dfs_chunkserver_disk_size_bytes < 0.03
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} {{ $labels.disk }} is nearly full"
      - alert: DfsLogSyncSlow
        expr: histogram_quantile(0.99, rate(dfs_master_log_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The p99 sync latency of the metadata log is above 250 ms
      - alert: DfsSnapshotsFail
        expr: dfs_master_log_last_records - dfs_master_snapshot_last_records > 4e6 and dfs_master_snapshot_age_seconds > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The metadata log is growing and no checkpoint was written for an hour
      - alert: DfsLogCopyBehind
        expr: dfs_master_log_copy_behind_records > 100000
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The log mirror on {{ $labels.server }} is {{ $value }} records behind"
      - alert: DfsServerBusy
        expr: dfs_master_server_utilisation_ratio > 0.95
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.server }} has been above 95% utilisation for 30 minutes"
      - alert: DfsMountCutOff
        expr: dfs_mount_session_left_seconds == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The client at {{ $labels.instance }} has no session
      - alert: DfsMountRetries
        expr: rate(dfs_mount_retried_requests_total[5m]) > 1
        for: 10m
        labels: {severity: info}
        annotations:
          summary: The client at {{ $labels.instance }} retries more than one request per second
