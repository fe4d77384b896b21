# Alert rules for Prometheus. Each has a runbook in docs/runbooks.md. The name of the scrape job must begin
# with `blixard`, and each cluster needs a job of its own.
groups:
  - name: blixard
    rules:
      - alert: BlixardNodeUnreachable
        expr: up{job=~"blixard.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Prometheus cannot read the metrics of {{ $labels.instance }}'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardnodeunreachable
      - alert: BlixardNoLeader
        # Nodes of earlier releases report their last leader even without a majority.
        # The second condition is for them.
        expr: blixard_raft_has_leader == 0 or blixard_lease_majority_reachable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} knows no leader, or reaches no majority'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardnoleader
      - alert: BlixardLeaseLost
        expr: blixard_lease_remaining_seconds == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has no lease'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardleaselost
      - alert: BlixardNodeDown
        expr: max by (job) (blixard_nodes{status!="up"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Nodes are down or suspected'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardnodedown
      - alert: BlixardMeshPathBroken
        expr: blixard_mesh_path_broken == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The mesh loses packets between {{ $labels.instance }} and node {{ $labels.peer }}'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardmeshpathbroken
      - alert: BlixardClusterRestored
        expr: max by (job) (blixard_cluster_restored) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'A restore is not finished, so failover and schedules may be paused'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardclusterrestored
      - alert: BlixardAgentDown
        expr: blixard_agent_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The agent of {{ $labels.instance }} does not respond'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardagentdown
      - alert: BlixardHostProblems
        expr: blixard_host_problems > 0 or blixard_agent_plan_refused == 1 or blixard_routing_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The agent of {{ $labels.instance }} reports a problem'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardhostproblems
      - alert: BlixardNodeCrashed
        # `increase` extrapolates, so five starts give a little more than 5.
        expr: >-
          increase(blixard_node_crashes_total[30m]) > 0
          or increase(blixard_service_panics_total[30m]) > 0
          or increase(blixard_service_starts_total[15m]) >= 6
        labels: {severity: warning}
        annotations:
          summary: '{{ with $labels.program }}blixard-{{ . }} of{{ else }}The node{{ end }} {{ $labels.instance }} has crashed'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardnodecrashed
      - alert: BlixardFrequentElections
        expr: max by (job) (changes(blixard_raft_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: 'The leader changes often'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardfrequentelections
      - alert: BlixardReplicationLag
        expr: blixard_peer_replication_lag_entries > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.peer }} is {{ $value }} log entries behind'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardreplicationlag
      - alert: BlixardSlowDisk
        expr: histogram_quantile(0.99, rate(blixard_storage_write_seconds_bucket{store="log"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Writes to the log of {{ $labels.instance }} are slow'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardslowdisk
      - alert: BlixardNodeDiskFull
        expr: blixard_storage_free_bytes / blixard_storage_capacity_bytes < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The disk of the node {{ $labels.instance }} is almost full'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardnodediskfull
      - alert: BlixardVolumesFull
        expr: blixard_host_disk_used_bytes / blixard_host_disk_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The space for disks of VMs on {{ $labels.instance }} is almost used up'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardvolumesfull
      - alert: BlixardStorageUnreachable
        # Without the label `state`, a change between the two states does not restart the wait.
        expr: max by (job, instance, storage) (blixard_storage_state{state=~"away|unusable"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} cannot use the storage {{ $labels.storage }}'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardstorageunreachable
      - alert: BlixardHostMemoryLow
        expr: blixard_host_memory_used_bytes / blixard_host_memory_bytes > 0.95
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The memory of {{ $labels.instance }} is almost used up'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardhostmemorylow
      - alert: BlixardApiErrors
        expr: |
          sum by (job, instance) (rate(blixard_requests_total{status=~"50[0-4]",route!~".*/health.*"}[5m]))
          / sum by (job, instance) (rate(blixard_requests_total{status!="401",route!~".*/health.*|/metrics"}[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'More than 5 % of the requests to {{ $labels.instance }} fail'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardapierrors
      - alert: BlixardVmsWaiting
        expr: max by (job) (blixard_scheduler_waiting_vms) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} VMs wait for a node'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardvmswaiting
      - alert: BlixardVmStartsFailing
        expr: increase(blixard_vm_starts_total{result="failed"}[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: 'Starts of VMs fail on {{ $labels.instance }}'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardvmstartsfailing
      - alert: BlixardVmsUnhealthy
        expr: max by (job) (blixard_vms_health{health="unhealthy"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} VMs are unhealthy'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardvmsunhealthy
      - alert: BlixardJobFailed
        expr: max by (job, project, name) (blixard_job_failed) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The last run of the job {{ $labels.project }}/{{ $labels.name }} has failed'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardjobfailed
      - alert: BlixardJobRunsSkipped
        expr: max by (job, project, name) (increase(blixard_job_skipped_runs_total[30m])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Runs of the job {{ $labels.project }}/{{ $labels.name }} are skipped'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardjobrunsskipped
      - alert: BlixardScheduleFailed
        expr: max by (job, project, name, kind) (blixard_schedule_failed) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The last run of the {{ $labels.kind }} schedule {{ $labels.project }}/{{ $labels.name }} has failed'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardschedulefailed
      - alert: BlixardScheduleLate
        expr: |
          min by (job, project, name, kind) (blixard_schedule_overdue_seconds{kind="backup"}) > 6 * 3600
          or min by (job, project, name, kind) (blixard_schedule_overdue_seconds{kind="snapshot"}) > 3600
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The {{ $labels.kind }} schedule {{ $labels.project }}/{{ $labels.name }} is late'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardschedulelate
      - alert: BlixardStandbyBehind
        expr: max by (job, kind, project, name) (blixard_standby_current) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The standby copy of the {{ $labels.kind }} {{ $labels.project }}/{{ $labels.name }} is behind'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardstandbybehind
      - alert: BlixardBackupFailed
        expr: max by (job, project) (blixard_backups_failed) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Backups of the project {{ $labels.project }} have failed or are incomplete'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardbackupfailed
      - alert: BlixardBackupDamaged
        expr: max by (job, project) (blixard_backups_damaged) > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} backups of the project {{ $labels.project }} are damaged'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardbackupdamaged
      - alert: BlixardBackupTargetProblem
        expr: max by (job, target) (blixard_backup_target_problem) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The check or cleanup of the backup target {{ $labels.target }} has failed'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardbackuptargetproblem
      - alert: BlixardBackupKeyUnfetched
        expr: min by (job) (blixard_backup_key_unfetched) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The recovery key was never fetched, so the backups would be lost with the hosts
          runbook: /usr/share/doc/blixard/runbooks.md#blixardbackupkeyunfetched
      - alert: BlixardStateBackupLate
        expr: |
          blixard_state_backup_age_seconds{place="local"} > 1800
          or min by (job, place) (blixard_state_backup_age_seconds{place="target"}) > 1800
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: 'The backup of the state is late ({{ $labels.place }} {{ $labels.instance }})'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardstatebackuplate
      - alert: BlixardImagesMissing
        expr: blixard_image_missing_blobs > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'VMs of {{ $labels.instance }} wait for images'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardimagesmissing
      - alert: BlixardCertificateExpiring
        expr: blixard_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} expires within 14 days'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardcertificateexpiring
      - alert: BlixardLogLinesLost
        expr: >-
          increase(blixard_log_dropped_lines_total[15m]) > 0
          or increase(blixard_service_log_dropped_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ with $labels.program }}blixard-{{ . }} of {{ end }}{{ $labels.instance }} loses lines of its log'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardloglineslost
      - alert: BlixardTracesLost
        expr: sum by (job, instance) (rate(blixard_trace_spans_total{result!="exported"}[5m])) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: '{{ $labels.instance }} loses spans'
          runbook: /usr/share/doc/blixard/runbooks.md#blixardtraceslost
