# Tests of the alert rules: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: a healthy node has no alerts
    interval: 1m
    input_series:
      - {series: 'up{job="blixard",instance="a"}', values: 1+0x40}
      - {series: 'blixard_raft_has_leader{job="blixard",instance="a"}', values: 1+0x40}
      - {series: 'blixard_lease_remaining_seconds{job="blixard",instance="a"}', values: 4.6+0x40}
      - {series: 'blixard_lease_majority_reachable{job="blixard",instance="a"}', values: 1+0x40}
      - {series: 'blixard_nodes{job="blixard",instance="a",status="down"}', values: 0+0x40}
      - {series: 'blixard_nodes{job="blixard",instance="a",status="up"}', values: 3+0x40}
      - {series: 'blixard_cluster_restored{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_agent_up{job="blixard",instance="a"}', values: 1+0x40}
      - {series: 'blixard_host_problems{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_routing_problems{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_mesh_path_broken{job="blixard",instance="a",peer="b"}', values: _x29 1 1 stale}
      - {series: 'blixard_agent_plan_refused{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_node_crashes_total{job="blixard",instance="a"}', values: 2+0x40}
      - {series: 'blixard_service_starts_total{job="blixard",instance="a",program="netd"}', values: 1+0x20 3+0x19}
      - {series: 'blixard_service_panics_total{job="blixard",instance="a",program="netd"}', values: 1+0x40}
      - {series: 'blixard_raft_term{job="blixard",instance="a"}', values: 2+0x20 3+0x19}
      - {series: 'blixard_peer_replication_lag_entries{job="blixard",instance="a",peer="b"}', values: 3+0x40}
      - {series: 'blixard_storage_write_seconds_bucket{job="blixard",instance="a",store="log",le="0.25"}', values: 0+100x40}
      - {series: 'blixard_storage_write_seconds_bucket{job="blixard",instance="a",store="log",le="1"}', values: 0+100x40}
      - {series: 'blixard_storage_write_seconds_bucket{job="blixard",instance="a",store="log",le="+Inf"}', values: 0+100x40}
      - {series: 'blixard_storage_free_bytes{job="blixard",instance="a"}', values: 50+0x40}
      - {series: 'blixard_storage_capacity_bytes{job="blixard",instance="a"}', values: 100+0x40}
      - {series: 'blixard_host_disk_used_bytes{job="blixard",instance="a"}', values: 50+0x40}
      - {series: 'blixard_host_disk_bytes{job="blixard",instance="a"}', values: 100+0x40}
      - {series: 'blixard_host_memory_used_bytes{job="blixard",instance="a"}', values: 50+0x40}
      - {series: 'blixard_host_memory_bytes{job="blixard",instance="a"}', values: 100+0x40}
      - {series: 'blixard_requests_total{job="blixard",instance="a",route="/v1/nodes",status="200"}', values: 0+100x40}
      - {series: 'blixard_requests_total{job="blixard",instance="a",route="/v1/nodes",status="503"}', values: 0+1x40}
      - {series: 'blixard_requests_total{job="blixard",instance="a",route="/v1/health",status="503"}', values: 0+50x40}
      - {series: 'blixard_scheduler_waiting_vms{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_vm_starts_total{job="blixard",instance="a",result="failed"}', values: 0+0x20 1+0x19}
      - {series: 'blixard_vms_health{job="blixard",instance="a",health="unhealthy"}', values: 0+0x40}
      - {series: 'blixard_vms_health{job="blixard",instance="a",health="healthy"}', values: 5+0x40}
      - {series: 'blixard_job_skipped_runs_total{job="blixard",instance="a",name="backup",project="p"}', values: 2+0x40}
      - {series: 'blixard_image_missing_blobs{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_certificate_expiry_timestamp_seconds{job="blixard",instance="a"}', values: 7776000+0x40}
      - {series: 'blixard_log_dropped_lines_total{job="blixard",instance="a"}', values: 7+0x40}
      - {series: 'blixard_service_log_dropped_lines_total{job="blixard",instance="a",program="guard"}', values: 7+0x40}
      - {series: 'blixard_trace_spans_total{job="blixard",instance="a",result="failed"}', values: 7+0x40}
      - {series: 'blixard_trace_spans_total{job="blixard",instance="a",result="exported"}', values: 0+9x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
  - name: BlixardNodeUnreachable
    interval: 1m
    input_series:
      - {series: 'up{job="blixard",instance="a"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardNodeUnreachable"}', value: 1}]
  - name: BlixardNoLeader
    interval: 1m
    input_series:
      - {series: 'blixard_raft_has_leader{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_lease_majority_reachable{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_raft_has_leader{job="blixard",instance="b"}', values: 1+0x40}
      - {series: 'blixard_lease_majority_reachable{job="blixard",instance="b"}', values: 0+0x40}
      - {series: 'blixard_raft_has_leader{job="blixard",instance="c"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardNoLeader"}', value: 3}]
  - name: BlixardLeaseLost
    interval: 1m
    input_series:
      - {series: 'blixard_lease_remaining_seconds{job="blixard",instance="a"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardLeaseLost"}', value: 1}]
  - name: BlixardNodeDown
    interval: 1m
    input_series:
      - {series: 'blixard_nodes{job="blixard",instance="a",status="down"}', values: 1+0x40}
      - {series: 'blixard_nodes{job="blixard",instance="a",status="up"}', values: 2+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardNodeDown"}', value: 1}]
  - name: BlixardMeshPathBroken
    interval: 1m
    input_series:
      - {series: 'blixard_mesh_path_broken{job="blixard",instance="a",peer="b"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardMeshPathBroken",peer="b"}', value: 1}]
  - name: BlixardClusterRestored
    interval: 1m
    input_series:
      - {series: 'blixard_cluster_restored{job="blixard",instance="a"}', values: 1+0x40}
      - {series: 'blixard_cluster_restored{job="blixard",instance="b"}', values: 1+0x40}
      - {series: 'blixard_cluster_restored{job="blixard-recent",instance="c"}', values: 0+0x20 1+0x19}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardClusterRestored"}', value: 1}]
  - name: BlixardAgentDown
    interval: 1m
    input_series:
      - {series: 'blixard_agent_up{job="blixard",instance="a"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardAgentDown"}', value: 1}]
  - name: BlixardHostProblems
    interval: 1m
    input_series:
      - {series: 'blixard_routing_problems{job="blixard",instance="c"}', values: 1+0x40}
      - {series: 'blixard_host_problems{job="blixard",instance="a"}', values: 0+0x40}
      - {series: 'blixard_agent_plan_refused{job="blixard",instance="a"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardHostProblems"}', value: 2}]
  - name: BlixardNodeCrashed
    interval: 1m
    input_series:
      - {series: 'blixard_node_crashes_total{job="blixard",instance="a"}', values: 2+0x20 3+0x19}
      - {series: 'blixard_service_panics_total{job="blixard",instance="a",program="guard"}', values: 0+0x20 1+0x19}
      - {series: 'blixard_service_starts_total{job="blixard",instance="a",program="netd"}', values: 1+1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardNodeCrashed"}', value: 3}]
  # Six starts of a service cause that alert, and five do not.
  - interval: 40s
    input_series:
      - {series: 'blixard_service_starts_total{job="blixard",instance="a",program="guard"}', values: 1+0x35 6+0x19}
      - {series: 'blixard_service_starts_total{job="blixard",instance="a",program="netd"}', values: 1+0x35 7+0x19}
    promql_expr_test:
      - expr: count by (program) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{program="netd"}', value: 1}]
  - name: BlixardFrequentElections
    interval: 1m
    input_series:
      - {series: 'blixard_raft_term{job="blixard",instance="a"}', values: 2+1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardFrequentElections"}', value: 1}]
  - name: BlixardReplicationLag
    interval: 1m
    input_series:
      - {series: 'blixard_peer_replication_lag_entries{job="blixard",instance="a",peer="b"}', values: 9000+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardReplicationLag"}', value: 1}]
  - name: BlixardSlowDisk
    interval: 1m
    input_series:
      - {series: 'blixard_storage_write_seconds_bucket{job="blixard",instance="a",store="log",le="0.25"}', values: 0+50x40}
      - {series: 'blixard_storage_write_seconds_bucket{job="blixard",instance="a",store="log",le="1"}', values: 0+100x40}
      - {series: 'blixard_storage_write_seconds_bucket{job="blixard",instance="a",store="log",le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardSlowDisk"}', value: 1}]
  - name: BlixardNodeDiskFull
    interval: 1m
    input_series:
      - {series: 'blixard_storage_free_bytes{job="blixard",instance="a"}', values: 4+0x40}
      - {series: 'blixard_storage_capacity_bytes{job="blixard",instance="a"}', values: 100+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardNodeDiskFull"}', value: 1}]
  - name: BlixardVolumesFull
    interval: 1m
    input_series:
      - {series: 'blixard_host_disk_used_bytes{job="blixard",instance="a"}', values: 95+0x40}
      - {series: 'blixard_host_disk_bytes{job="blixard",instance="a"}', values: 100+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardVolumesFull"}', value: 1}]
  - name: BlixardStorageUnreachable
    interval: 1m
    input_series:
      - {series: 'blixard_storage_state{job="blixard",instance="a",storage="fast",state="away"}', values: 0+0x4 1 0+0x21 1 0 1}
      - {series: 'blixard_storage_state{job="blixard",instance="a",storage="fast",state="unusable"}', values: 0+0x28 1 0}
      - {series: 'blixard_storage_state{job="blixard",instance="b",storage="fast",state="ready"}', values: 1+0x30}
      - {series: 'blixard_storage_state{job="blixard",instance="b",storage="fast",state="away"}', values: 0+0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardStorageUnreachable"}', value: 1}]
  - name: BlixardHostMemoryLow
    interval: 1m
    input_series:
      - {series: 'blixard_host_memory_used_bytes{job="blixard",instance="a"}', values: 97+0x40}
      - {series: 'blixard_host_memory_bytes{job="blixard",instance="a"}', values: 100+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardHostMemoryLow"}', value: 1}]
  - name: BlixardApiErrors
    interval: 1m
    input_series:
      - {series: 'blixard_requests_total{job="blixard",instance="a",route="/v1/nodes",status="200"}', values: 0+100x40}
      - {series: 'blixard_requests_total{job="blixard",instance="a",route="/v1/nodes",status="503"}', values: 0+20x40}
      - {series: 'blixard_requests_total{job="blixard",instance="a",route="/v1/nodes",status="401"}', values: 0+900x40}
      - {series: 'blixard_requests_total{job="blixard",instance="a",route="/v1/health",status="503"}', values: 0+50x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardApiErrors"}', value: 1}]
  - name: BlixardVmsWaiting
    interval: 1m
    input_series:
      - {series: 'blixard_scheduler_waiting_vms{job="blixard",instance="a"}', values: 2+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardVmsWaiting"}', value: 1}]
  - name: BlixardVmStartsFailing
    interval: 1m
    input_series:
      - {series: 'blixard_vm_starts_total{job="blixard",instance="a",result="failed"}', values: 0+1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardVmStartsFailing"}', value: 1}]
  - name: BlixardVmsUnhealthy
    interval: 1m
    input_series:
      - {series: 'blixard_vms_health{job="blixard",instance="a",health="unhealthy"}', values: 1+0x40}
      - {series: 'blixard_vms_health{job="blixard",instance="a",health="healthy"}', values: 4+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardVmsUnhealthy"}', value: 1}]
  - name: BlixardJobFailed
    interval: 1m
    input_series:
      - {series: 'blixard_job_failed{job="blixard",instance="a",name="backup",project="p"}', values: _x20 1+0x19}
      - {series: 'blixard_job_failed{job="blixard",instance="b",name="backup",project="p"}', values: _x20 1+0x19}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardJobFailed"}', value: 1}]
  - name: BlixardJobRunsSkipped
    interval: 1m
    input_series:
      - {series: 'blixard_job_skipped_runs_total{job="blixard",instance="a",name="backup",project="p"}', values: 0+0x20 1+0x19}
      - {series: 'blixard_job_skipped_runs_total{job="blixard",instance="b",name="backup",project="p"}', values: 0+0x20 1+0x19}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardJobRunsSkipped"}', value: 1}]
  - name: BlixardScheduleFailed
    interval: 1m
    input_series:
      - {series: 'blixard_schedule_failed{job="blixard",instance="a",kind="backup",name="nightly",project="p"}', values: _x20 1+0x19}
      - {series: 'blixard_schedule_failed{job="blixard",instance="b",kind="backup",name="nightly",project="p"}', values: _x20 1+0x19}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardScheduleFailed"}', value: 1}]
  - name: BlixardScheduleLate
    interval: 1m
    input_series:
      - {series: 'blixard_schedule_overdue_seconds{job="blixard",instance="a",kind="backup",name="slow",project="p"}', values: 7200+60x40}
      - {series: 'blixard_schedule_overdue_seconds{job="blixard",instance="a",kind="backup",name="late",project="p"}', values: 21000+60x40}
      - {series: 'blixard_schedule_overdue_seconds{job="blixard",instance="a",kind="snapshot",name="missed-once",project="p"}', values: 1920+60x31}
      - {series: 'blixard_schedule_overdue_seconds{job="blixard",instance="a",kind="snapshot",name="hourly",project="p"}', values: 3000+60x40}
      - {series: 'blixard_schedule_overdue_seconds{job="blixard",instance="b",kind="snapshot",name="hourly",project="p"}', values: 3000+60x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardScheduleLate"}', value: 2}]
  - name: BlixardStandbyBehind
    interval: 1m
    input_series:
      - series: 'blixard_standby_current{job="blixard",instance="a",kind="vm",project="shop",name="db"}'
        values: 1+0x2 0+0x2 1+0x14 0+0x19
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardStandbyBehind"}', value: 1}]
  - name: BlixardBackupFailed
    interval: 1m
    input_series:
      - {series: 'blixard_backups_failed{job="blixard",instance="a",project="p"}', values: 0+0x20 1+0x19}
      - {series: 'blixard_backups_failed{job="blixard",instance="a",project="q"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardBackupFailed"}', value: 1}]
  - name: BlixardBackupDamaged
    interval: 1m
    input_series:
      - {series: 'blixard_backups_damaged{job="blixard",instance="a",project="p"}', values: _x20 2+0x19}
      - {series: 'blixard_backups_damaged{job="blixard",instance="b",project="p"}', values: _x20 2+0x19}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardBackupDamaged"}', value: 1}]
  - name: BlixardBackupTargetProblem
    interval: 1m
    input_series:
      - {series: 'blixard_backup_target_problem{job="blixard",instance="a",target="nas"}', values: 0+0x20 1+0x19}
      - {series: 'blixard_backup_target_problem{job="blixard",instance="a",target="s3"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardBackupTargetProblem"}', value: 1}]
  - name: BlixardBackupKeyUnfetched
    interval: 1m
    input_series:
      - {series: 'blixard_backup_key_unfetched{job="blixard",instance="a"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardBackupKeyUnfetched"}', value: 1}]
  - name: BlixardStateBackupLate
    interval: 1m
    input_series:
      - {series: 'blixard_state_backup_age_seconds{job="blixard",instance="a",place="local"}', values: 0+60x80}
      - {series: 'blixard_state_backup_age_seconds{job="blixard",instance="b",place="local"}', values: 0+0x66 86400+60x4 0+0x10}
      - {series: 'blixard_state_backup_age_seconds{job="blixard",instance="a",place="target"}', values: 0+60x80}
      - {series: 'blixard_state_backup_age_seconds{job="blixard",instance="b",place="target"}', values: 0+60x80}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{alertname="BlixardStateBackupLate"}', value: 2}]
  - name: BlixardImagesMissing
    interval: 1m
    input_series:
      - {series: 'blixard_image_missing_blobs{job="blixard",instance="a"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardImagesMissing"}', value: 1}]
  - name: BlixardCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'blixard_certificate_expiry_timestamp_seconds{job="blixard",instance="a"}', values: 864000+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardCertificateExpiring"}', value: 1}]
  - name: BlixardLogLinesLost
    interval: 1m
    input_series:
      - {series: 'blixard_log_dropped_lines_total{job="blixard",instance="a"}', values: 0+9x40}
      - {series: 'blixard_service_log_dropped_lines_total{job="blixard",instance="a",program="guard"}', values: 0+9x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardLogLinesLost"}', value: 2}]
  - name: BlixardTracesLost
    interval: 1m
    input_series:
      - {series: 'blixard_trace_spans_total{job="blixard",instance="a",result="failed"}', values: 0+9x40}
      - {series: 'blixard_trace_spans_total{job="blixard",instance="a",result="exported"}', values: 7+0x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="BlixardTracesLost"}', value: 1}]
