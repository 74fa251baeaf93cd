# Scenarios for `promtool test rules`, run by scripts/check-alerts.sh.
# Every check lists all firing alerts, so it also fails on an alert that should be silent.
rule_files: [dfs.rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy single master
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x70}
      - {series: 'dfs_master_leader_known_state{instance="a"}', values: 1x70}
      - {series: 'dfs_master_members{instance="a"}', values: 1x70}
      - {series: 'dfs_master_voting_members{instance="a"}', values: 1x70}
      - {series: 'dfs_master_tolerated_failures{instance="a"}', values: 0x70}
    promql_expr_test:
      - {expr: &firing 'count by (alertname, master, instance) (ALERTS{alertstate="firing"})', eval_time: 65m, exp_samples: []}

  - name: a rolling restart of three masters
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x4 stale 0x14}
      - {series: 'dfs_master_leader_state{instance="b"}', values: 0x4 1 stale 0x13}
      - {series: 'dfs_master_leader_state{instance="c"}', values: 0x5 1x14}
      - {series: 'dfs_master_leader_known_state{instance="c"}', values: 1x20}
      - {series: 'dfs_master_leader_changes_total{instance="c"}', values: 1x4 2 3x14}
      - {series: 'dfs_master_members{instance="a"}', values: 3x4 stale}
      - {series: 'dfs_master_members{instance="b"}', values: _x5 3 stale}
      - {series: 'dfs_master_members{instance="c"}', values: _x6 3x14}
      - {series: 'dfs_master_tolerated_failures{instance="a"}', values: 1x4 stale}
      - {series: 'dfs_master_tolerated_failures{instance="b"}', values: _x5 0 stale}
      - {series: 'dfs_master_tolerated_failures{instance="c"}', values: _x6 0 1x13}
      - {series: 'dfs_master_member_up_state{instance="b", master="a"}', values: _x5 0 stale}
      - {series: 'dfs_master_member_up_state{instance="c", master="a"}', values: _x6 1x14}
      - {series: 'dfs_master_member_up_state{instance="c", master="b"}', values: _x6 0 1x13}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[20m])', eval_time: 20m, exp_samples: []}

  - name: long waits continue through a failover with a leaderless scrape, and end with their cause
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x19 0x30}
      - {series: 'dfs_master_leader_state{instance="b"}', values: 0x20 1x29}
      - {series: 'dfs_master_below_goal_chunks{instance="a"}', values: 7x19 stale}
      - {series: 'dfs_master_below_goal_chunks{instance="b"}', values: _x21 7x14 0x14}
      - {series: 'dfs_master_free_bytes{instance="a"}', values: 50x14 5x4 stale}
      - {series: 'dfs_master_free_bytes{instance="b"}', values: _x21 5x14 50x14}
      - {series: 'dfs_master_size_bytes{instance="a"}', values: 100x19 stale}
      - {series: 'dfs_master_size_bytes{instance="b"}', values: _x21 100x29}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="DfsBelowGoal"}', value: 1}
          - {labels: '{alertname="DfsSpaceLow"}', value: 1}
      - {expr: *firing, eval_time: 36m, exp_samples: []}

  - name: a hold suppresses its symptoms
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x40}
      - {series: 'dfs_master_leader_state{instance="b"}', values: 0x40}
      - {series: 'dfs_master_hold_state{instance="a"}', values: 1x40}
      - {series: 'dfs_master_below_goal_chunks{instance="a"}', values: 7x40}
      - {series: 'dfs_master_unavailable_chunks{instance="a"}', values: 7x40}
    promql_expr_test:
      - {expr: *firing, eval_time: 35m, exp_samples: [{labels: '{alertname="DfsMasterOnHold"}', value: 1}]}

  - name: one master of three is cut off, then the majority is lost
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x14 0x5}
      - {series: 'dfs_master_leader_known_state{instance="a"}', values: 1x14 0x5}
      - {series: 'dfs_master_leader_known_state{instance="c"}', values: 0x20}
      - {series: 'dfs_master_members{instance="a"}', values: 3x14 stale}
      - {series: 'dfs_master_tolerated_failures{instance="a"}', values: 0x14 stale}
      - {series: 'dfs_master_member_up_state{instance="a", master="c"}', values: 0x14 stale}
      - {series: 'dfs_master_member_catching_up_state{instance="a", master="c"}', values: 1x14 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="DfsMasterMemberDown", master="c"}', value: 1}
          - {labels: '{alertname="DfsNoFailureTolerated"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="DfsMasterDown"}', value: 1}
          - {labels: '{alertname="DfsNoLeader"}', value: 1}

  - name: faults of members and of the group
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x90}
      - {series: 'dfs_master_voting_members{instance="a"}', values: 4x90}
      - {series: 'dfs_master_member_up_state{instance="a", master="b"}', values: 1x90}
      - {series: 'dfs_master_member_catching_up_state{instance="a", master="b"}', values: 1x90}
      - {series: 'dfs_master_member_trouble_state{instance="a", master="c"}', values: 1x90}
      - {series: 'dfs_master_leader_changes_total{instance="a"}', values: 0+1x90}
      - {series: 'dfs_master_leader_changes_total{instance="b"}', values: 0+1x90}
      - {series: 'dfs_master_log_appended_records_total{instance="b"}', values: 0+100000x90}
      - {series: 'dfs_master_snapshot_age_seconds{instance="b"}', values: 0+60x90}
      - {series: 'dfs_master_log_appended_records_total{instance="c"}', values: 0+100000x90}
      - {series: 'dfs_master_snapshot_age_seconds{instance="c"}', values: 300x90}
    promql_expr_test:
      - expr: *firing
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="DfsVotersEven"}', value: 1}
          - {labels: '{alertname="DfsMasterBehind", master="b"}', value: 1}
          - {labels: '{alertname="DfsMasterFault", master="c"}', value: 1}
          - {labels: '{alertname="DfsFrequentElections"}', value: 1}
          - {labels: '{alertname="DfsSnapshotsFail", instance="b"}', value: 1}

  - name: an open cluster is exposed, converted through a failover, and then stops encrypting data
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x59 0x80}
      - {series: 'dfs_master_leader_state{instance="b"}', values: 0x60 1x80}
      - {series: 'dfs_master_beyond_loopback_state{instance="a"}', values: 0x14 1x44 stale}
      - {series: 'dfs_master_beyond_loopback_state{instance="b"}', values: _x61 1x80}
      - {series: 'dfs_master_security_mode_state{instance="a", mode="open"}', values: 1x29 0x29 stale}
      - {series: 'dfs_master_security_mode_state{instance="a", mode="mixed"}', values: 0x29 1x29 stale}
      - {series: 'dfs_master_security_mode_state{instance="b", mode="mixed"}', values: _x61 1x38 0x40}
      - {series: 'dfs_master_security_mode_state{instance="b", mode="secure"}', values: _x61 0x38 1x40}
      - {series: 'dfs_master_authenticate_only_state{instance="b"}', values: _x61 0x58 1x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 29m, exp_samples: [{labels: '{alertname="DfsClusterOpen"}', value: 1}]}
      - {expr: *firing, eval_time: 85m, exp_samples: []}
      - {expr: *firing, eval_time: 95m, exp_samples: [{labels: '{alertname="DfsConversionUnfinished"}', value: 1}]}
      - {expr: *firing, eval_time: 115m, exp_samples: []}
      - {expr: *firing, eval_time: 135m, exp_samples: [{labels: '{alertname="DfsDataPathUnencrypted"}', value: 1}]}

  - name: a quota fills, a schedule fails across a failover, and the trash is purged early once
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x49 0x100}
      - {series: 'dfs_master_leader_state{instance="b"}', values: 0x49 1x100}
      - {series: 'dfs_master_full_quotas{instance="a"}', values: 0x9 1x19 0x19 stale}
      - {series: 'dfs_master_directory_snapshot_failing_schedules{instance="a"}', values: 0x39 1x9 stale}
      - {series: 'dfs_master_directory_snapshot_failing_schedules{instance="b"}', values: _x50 1x14 0x85}
      - {series: 'dfs_master_trash_purged_early_entries_total{instance="a"}', values: 0x49 stale}
      - {series: 'dfs_master_trash_purged_early_entries_total{instance="b"}', values: _x50 0x19 40x80}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 27m, exp_samples: [{labels: '{alertname="DfsQuotaFull"}', value: 1}]}
      - {expr: *firing, eval_time: 50m, exp_samples: []}
      - {expr: *firing, eval_time: 57m, exp_samples: [{labels: '{alertname="DfsSnapshotScheduleFailing"}', value: 1}]}
      - {expr: *firing, eval_time: 75m, exp_samples: [{labels: '{alertname="DfsTrashPurgedEarly"}', value: 1}]}
      - {expr: *firing, eval_time: 135m, exp_samples: []}

  - name: a snapshot mirror falls behind, and catches up
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x60}
      - {series: 'dfs_master_directory_mirror_age_seconds{instance="a", source="m:/p"}', values: 93000+60x39 100+60x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="DfsMirrorStale"}', value: 1}]}
      - {expr: *firing, eval_time: 45m, exp_samples: []}

  - name: a storage class spills for half an hour, and then erasure coding lacks hosts
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x150}
      - {series: 'dfs_master_spilled_chunks{instance="a"}', values: 0x9 7x29 0x110}
      - {series: 'dfs_master_blocked_converting_chunks{instance="a"}', values: 0x49 9x100}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="DfsClassSpilled"}', value: 1}]}
      - {expr: *firing, eval_time: 100m, exp_samples: []}
      - {expr: *firing, eval_time: 115m, exp_samples: [{labels: '{alertname="DfsCodingBlocked"}', value: 1}]}

  - name: plain disks are encrypted one by one, and then the space for a repair runs out
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x150}
      - {series: 'dfs_master_disks{instance="a", encrypted="no"}', values: 4x19 2x19 0x110}
      - {series: 'dfs_master_disks{instance="a", encrypted="yes"}', values: 0x19 2x19 4x110}
      - {series: 'dfs_master_repair_shortfall_bytes{instance="a"}', values: 0x49 9x100}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="DfsPartlyEncrypted"}', value: 1}]}
      - {expr: *firing, eval_time: 100m, exp_samples: []}
      - {expr: *firing, eval_time: 115m, exp_samples: [{labels: '{alertname="DfsRepairSpaceLow"}', value: 1}]}

  - name: a master's memory rises to 69 % of its limit, then to 70 %, and falls again
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x30}
      - {series: 'dfs_master_memory_limit_bytes{instance="a"}', values: 100x30}
      - {series: 'dfs_master_memory_used_bytes{instance="a"}', values: 69x9 70x9 50x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="DfsMasterMemoryLow", instance="a"}', value: 1}]}
      - {expr: *firing, eval_time: 28m, exp_samples: []}

  - name: an audit log grows to 79 % of its limit, then to 80 %, and is emptied after a gap
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x30}
      - {series: 'dfs_master_audit_limit_bytes{instance="a"}', values: 100x30}
      - {series: 'dfs_master_audit_used_bytes{instance="a"}', values: 79x9 80x9 1x10}
      - {series: 'dfs_master_audit_incomplete_state{instance="a"}', values: 0x19 1x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: []}
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="DfsAuditLogNearlyFull", instance="a"}', value: 1}]}
      - {expr: *firing, eval_time: 28m, exp_samples: [{labels: '{alertname="DfsAuditLogIncomplete", instance="a"}', value: 1}]}

  - name: a master's disk has 1 GiB free, then less, is full, and then has too little for the memory in use
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x50}
      - {series: 'dfs_master_disk_free_bytes{instance="a"}', values: 1073741824x9 1073741823x9 0x9 3e9x20}
      - {series: 'dfs_master_disk_full_state{instance="a"}', values: 0x19 1x9 0x20}
      - {series: 'dfs_master_memory_used_bytes{instance="a"}', values: 1e6x39 2e9x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: []}
      - {expr: *firing, eval_time: 18m, exp_samples: [{labels: '{alertname="DfsMasterDiskLow", instance="a"}', value: 1}]}
      - {expr: *firing, eval_time: 22m, exp_samples: [{labels: '{alertname="DfsMasterDiskFull", instance="a"}', value: 1}]}
      - {expr: *firing, eval_time: 38m, exp_samples: []}
      - {expr: *firing, eval_time: 48m, exp_samples: [{labels: '{alertname="DfsMasterDiskLow", instance="a"}', value: 1}]}

  - name: a gateway fails 2 % of its requests, then 10 %, and later loses its session
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x70}
      - {series: 'dfs_gateway_session_left_seconds{instance="g"}', values: 25x59 0x10}
      - {series: 'dfs_gateway_responses_total{instance="g", interface="s3", status="2xx"}', values: 0+900x70}
      - {series: 'dfs_gateway_responses_total{instance="g", interface="s3", status="5xx"}', values: 0+20x19 400+100x19 2400x30}
      - {series: 'dfs_gateway_responses_total{instance="g", interface="http", status="5xx"}', values: 0x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 25m, exp_samples: []}
      - {expr: *firing, eval_time: 38m, exp_samples: [{labels: '{alertname="DfsGatewayErrors", instance="g"}', value: 1}]}
      - {expr: *firing, eval_time: 55m, exp_samples: []}
      - {expr: *firing, eval_time: 65m, exp_samples: [{labels: '{alertname="DfsGatewayWithoutSession", instance="g"}', value: 1}]}

  - name: a gateway's certificate has 14 days left, then less, expires, and is renewed
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x40}
      - {series: 'dfs_gateway_certificate_left_seconds{instance="g"}', values: 1209600x9 1209599x9 0x9 7776000x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - {expr: *firing, eval_time: 18m, exp_samples: [{labels: '{alertname="DfsGatewayCertificateExpires", instance="g"}', value: 1}]}
      - {expr: *firing, eval_time: 28m, exp_samples: [{labels: '{alertname="DfsGatewayCertificateExpires", instance="g"}', value: 1}]}
      - {expr: *firing, eval_time: 35m, exp_samples: []}

  - name: one conflict is repaired at once, and a later one awaits an operator
    interval: 1m
    input_series:
      - {series: 'dfs_master_leader_state{instance="a"}', values: 1x30}
      - {series: 'dfs_master_unresolved_conflicts{instance="a"}', values: 1 0x9 1x19}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: []}
      - {expr: *firing, eval_time: 20m, exp_samples: [{labels: '{alertname="DfsUnresolvedConflicts"}', value: 1}]}
