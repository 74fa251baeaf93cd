# Alert rules for Prometheus. See docs/reference/alerts.md for causes and remedies.
# Scrape the admin ports of every master, chunk server and gateway, and of the clients that have one.
#
# Cluster metrics come from the leader, so a failover moves them to another instance. Rules therefore drop that label.
# Rules that wait 5 minutes or longer also use last_over_time, so that a scrape without a leader does not restart the wait.
groups:
  - name: dfs
    rules:
      - alert: DfsMasterDown
        expr: absent(dfs_master_leader_state == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No dfs master is available
      - alert: DfsNoLeader
        expr: max without (instance) (dfs_master_leader_known_state) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The dfs masters that are running cannot elect a leader
      - alert: DfsMasterMemberDown
        expr: max without (instance) (dfs_master_member_up_state) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Master {{ $labels.master }} does not respond to the leader"
      - alert: DfsMasterFault
        expr: max without (instance) (dfs_master_member_trouble_state) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Master {{ $labels.master }} reports a fault"
      - alert: DfsMasterBehind
        expr: >-
          max without (instance) (last_over_time(dfs_master_member_catching_up_state[3m])) == 1
          unless max without (instance) (dfs_master_member_up_state) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Master {{ $labels.master }} has been catching up for 10 minutes"
      - alert: DfsNoFailureTolerated
        expr: >-
          min without (instance) (last_over_time(dfs_master_tolerated_failures[3m])) == 0
          and max without (instance) (last_over_time(dfs_master_members[3m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The dfs cluster stops if one more voting master fails
      - alert: DfsVotersEven
        expr: max without (instance) (last_over_time(dfs_master_voting_members[3m])) % 2 == 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: An even number of dfs masters vote
      - alert: DfsFrequentElections
        expr: max without (instance) (increase(dfs_master_leader_changes_total[30m])) >= 8
        labels: {severity: warning}
        annotations:
          summary: The dfs leader changed at least 8 times in 30 minutes
      - alert: DfsMasterOnHold
        expr: max without (instance) (dfs_master_hold_state) == 1
        labels: {severity: critical}
        annotations:
          summary: The dfs master is on hold and refuses changes
      - alert: DfsDataUnavailable
        expr: max without (instance) (dfs_master_unavailable_chunks > 0 unless dfs_master_hold_state == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} chunks have no available replica"
      - alert: DfsDataLost
        expr: max without (instance) (last_over_time(dfs_master_hopeless_blocks[3m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} blocks have no intact replica"
      - alert: DfsServerDown
        expr: max without (instance) (dfs_master_servers{state="down"}) > 0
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
        expr: dfs_chunkserver_disk_failed_state == 1 or max without (instance) (dfs_master_server_failed_disks) > 0
        labels: {severity: warning}
        annotations:
          summary: "A disk on {{ or $labels.server $labels.instance }} has failed"
      - alert: DfsDiskSlow
        expr: max without (instance) (dfs_master_server_slow_disks) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A disk on {{ $labels.server }} is far slower than its peers"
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
        expr: >-
          max without (instance) (last_over_time(dfs_master_below_goal_chunks[3m])) > 0
          unless max without (instance) (dfs_master_hold_state) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} chunks have had fewer replicas than their goal for 30 minutes"
      - alert: DfsQuarantine
        expr: max without (instance) (last_over_time(dfs_master_quarantined_replicas[3m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas belong to unknown chunks"
      - alert: DfsReplicasDiverged
        expr: increase(dfs_master_diverged_replicas[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas passed their checksums but differed from their peers"
      - alert: DfsUnresolvedConflicts
        expr: max without (instance) (last_over_time(dfs_master_unresolved_conflicts[3m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} conflicts among replicas keep blocks from being read"
      - alert: DfsSpaceLow
        expr: min without (instance) (last_over_time(dfs_master_free_bytes[3m]) / last_over_time(dfs_master_size_bytes[3m])) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Less than 10% of the cluster's space is free
      - alert: DfsRepairSpaceLow
        expr: max without (instance) (last_over_time(dfs_master_repair_shortfall_bytes[3m])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The free space could not take the data of a lost chunk server
      - alert: DfsPartlyEncrypted
        expr: >-
          max without (instance, encrypted) (last_over_time(dfs_master_disks{encrypted="no"}[3m])) > 0
          and max without (instance, encrypted) (last_over_time(dfs_master_disks{encrypted="yes"}[3m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} disks are not encrypted, although others are"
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
          summary: "The p99 sync latency of the metadata log on {{ $labels.instance }} is above 250 ms"
      - alert: DfsSnapshotsFail
        # Only the leader exports the index of its checkpoint. Followers are judged by the records that they append.
        expr: >-
          (dfs_master_log_last_records - dfs_master_snapshot_last_records > 4e6
            or increase(dfs_master_log_appended_records_total[1h]) > 4e6)
          and dfs_master_snapshot_age_seconds > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The metadata log on {{ $labels.instance }} is growing and no checkpoint was written for an hour"
      - alert: DfsLogCopyBehind
        expr: max without (instance) (last_over_time(dfs_master_log_copy_behind_records[3m])) > 100000
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The log mirror on {{ $labels.server }} is {{ $value }} records behind"
      - alert: DfsServerBusy
        expr: max without (instance) (last_over_time(dfs_master_server_utilisation_ratio[3m])) > 0.95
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
      - alert: DfsClusterOpen
        expr: >-
          max without (instance, mode) (last_over_time(dfs_master_security_mode_state{mode="open"}[3m])) == 1
          and max without (instance) (last_over_time(dfs_master_beyond_loopback_state[3m])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The dfs cluster listens beyond loopback and requires no credentials
      - alert: DfsConversionUnfinished
        expr: max without (instance, mode) (last_over_time(dfs_master_security_mode_state{mode="mixed"}[3m])) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The conversion of the dfs cluster has been unfinished for an hour, so it still requires no credentials
      - alert: DfsDataPathUnencrypted
        expr: max without (instance) (last_over_time(dfs_master_authenticate_only_state[3m])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: File data crosses the network unencrypted, because the dfs data path is authenticate-only
      - alert: DfsClassSpilled
        expr: max without (instance) (last_over_time(dfs_master_spilled_chunks[3m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} dfs chunks are partly outside their storage class"
      - alert: DfsCodingBlocked
        expr: max without (instance) (last_over_time(dfs_master_blocked_converting_chunks[3m])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} cold dfs chunks cannot be erasure-coded"
      - alert: DfsQuotaFull
        expr: max without (instance) (last_over_time(dfs_master_full_quotas[3m])) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} dfs quotas have reached a limit"
      - alert: DfsMasterMemoryLow
        expr: dfs_master_memory_used_bytes / (dfs_master_memory_limit_bytes > 0) >= 0.7
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The dfs master {{ $labels.instance }} is near its memory limit and refuses new files as the leader"
      - alert: DfsAuditLogIncomplete
        expr: dfs_master_audit_incomplete_state == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The audit log of the dfs master {{ $labels.instance }} lacks changes"
      - alert: DfsAuditLogNearlyFull
        expr: dfs_master_audit_used_bytes / dfs_master_audit_limit_bytes >= 0.8
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The audit log of the dfs master {{ $labels.instance }} is nearly full, and all users' changes are slowed"
      - alert: DfsMasterDiskLow
        expr: dfs_master_disk_free_bytes < clamp_min(2 * dfs_master_memory_used_bytes, 2 ^ 30) unless dfs_master_disk_full_state == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of the dfs master {{ $labels.instance }} is low on free space"
      - alert: DfsMasterDiskFull
        expr: dfs_master_disk_full_state == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of the dfs master {{ $labels.instance }} is full"
      - alert: DfsTrashPurgedEarly
        expr: sum without (instance) (increase(dfs_master_trash_purged_early_entries_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Deleted files were purged from the dfs trash before they expired
      - alert: DfsSnapshotScheduleFailing
        expr: max without (instance) (last_over_time(dfs_master_directory_snapshot_failing_schedules[3m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} dfs snapshot schedules have been failing for 15 minutes"
      - alert: DfsMirrorStale
        expr: max without (instance) (last_over_time(dfs_master_directory_mirror_age_seconds[3m])) > 26 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The last copy of {{ $labels.source }} is {{ $value | humanizeDuration }} old"
      - alert: DfsGatewayWithoutSession
        expr: dfs_gateway_session_left_seconds == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The gateway at {{ $labels.instance }} has no session
      - alert: DfsGatewayCertificateExpires
        expr: dfs_gateway_certificate_left_seconds < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the gateway at {{ $labels.instance }} has {{ $value | humanizeDuration }} left"
      - alert: DfsGatewayErrors
        expr: >-
          sum without (status) (rate(dfs_gateway_responses_total{status="5xx"}[5m]))
          > 0.05 * sum without (status) (rate(dfs_gateway_responses_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Over 5 % of the {{ $labels.interface }} requests to the gateway at {{ $labels.instance }} fail
