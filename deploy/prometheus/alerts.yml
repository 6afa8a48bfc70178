# Alert rules for sealog. Each `runbook` annotation names a section of docs/operations/runbook.md.
# The rules treat one Prometheus job as one cluster. If yours is not called "sealog", change SealogNodeDown.
groups:
  - name: sealog
    rules:
      - alert: SealogNodeDown
        expr: up{job="sealog"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: node_unreachable

      - alert: SealogNodeUnreachable
        expr: max by (job) (sealog_nodes{state="unreachable"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} node(s) cannot be reached by their peers. `sealog cluster status` names them."
          runbook: node_unreachable

      - alert: SealogNoController
        expr: sum by (job) (sealog_controller) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no controller, so clients cannot connect or refresh their metadata, and topics cannot be changed."
          runbook: no_controller

      - alert: SealogRangeLeaderless
        expr: max by (job) (sealog_ranges_leaderless) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} range(s) have no leader and can be neither read nor written."
          runbook: range_leaderless

      - alert: SealogRangeUnderReplicated
        expr: sum by (job) (sealog_ranges_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} range(s) have a replica that is out of sync."
          runbook: range_under_replicated

      - alert: SealogPeerLinkDegraded
        expr: sealog_problems{kind="peer_link_degraded"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "TCP or UDP is blocked between {{ $labels.instance }} and {{ $value }} running peer(s)."
          runbook: peer_link_degraded

      - alert: SealogDiskStalled
        expr: max by (job) (sealog_problems{kind="disk_stalled"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A node's disk does not respond. `sealog cluster status` names the node."
          runbook: disk_stalled

      - alert: SealogReplicaFailed
        expr: sealog_problems{kind="replica_failed"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replica(s) on {{ $labels.instance }} stopped after a storage error."
          runbook: replica_failed

      - alert: SealogReplicaDamaged
        expr: sealog_problems{kind="replica_damaged"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replica(s) on {{ $labels.instance }} have a damaged file and are not rebuilt yet."
          runbook: replica_damaged

      - alert: SealogReplicaRebuilding
        expr: sealog_problems{kind="replica_rebuilding"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lost data and has not finished rebuilding it from its peers."
          runbook: replica_rebuilding

      - alert: SealogReplicaLost
        expr: sealog_problems{kind="replica_lost"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replica(s) on {{ $labels.instance }} lost data, and too few intact copies are left."
          runbook: replica_lost

      - alert: SealogDataRepaired
        expr: sealog_problems{kind="data_repaired"} > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found damaged or missing data and repaired it from its peers. Check its disk."
          runbook: data_repaired

      - alert: SealogRemoteWriteFailed
        expr: sealog_problems{kind="remote_write_failed"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write to the object store, so its disk keeps filling."
          runbook: remote_write_failed

      - alert: SealogRemoteBacklog
        expr: sealog_remote_backlog_bytes > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Uploads of topic {{ $labels.topic }} on {{ $labels.instance }} do not catch up."
          runbook: remote_write_failed

      - alert: SealogBackupFailed
        expr: max by (job) (sealog_problems{kind="backup_failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups fail. The earlier ones are still valid."
          runbook: backup_failed

      - alert: SealogBackupOld
        expr: min by (job) (sealog_backup_age_seconds) > 2 * max by (job) (sealog_backup_interval_seconds > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup is older than two backup intervals, or there is none."
          runbook: backup_failed

      - alert: SealogRemoteReadFailed
        expr: sealog_problems{kind="remote_read_failed"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read from the object store, so consumers of old offsets wait."
          runbook: remote_read_failed

      - alert: SealogDiskLow
        expr: sealog_problems{kind="disk_low"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data directory of {{ $labels.instance }} is running out of space."
          runbook: disk_low

      - alert: SealogDiskFull
        expr: sealog_problems{kind="disk_full"} > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "The data directory of {{ $labels.instance }} is full."
          runbook: disk_full

      - alert: SealogCleanupFailed
        expr: sealog_problems{kind="cleanup_failed"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Compaction or retention is failing on {{ $labels.instance }}."
          runbook: cleanup_failed

      - alert: SealogTransactionStuck
        expr: sealog_problems{kind="transaction_stuck"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} transaction(s) have been open for longer than transaction_stuck_ms. `sealog txn list` shows them."
          runbook: transaction_stuck

      - alert: SealogConsumerGroupLagging
        expr: max by (job, group, topic) (sealog_consumer_group_lag > 10000 and delta(sealog_consumer_group_lag[10m]) >= 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value }} records behind on {{ $labels.topic }} and is not catching up."
          runbook: consumer_lag

      - alert: SealogSlowFlushes
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(sealog_flush_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One flush in a hundred on {{ $labels.instance }} takes more than half a second."
          runbook: slow_flushes

      - alert: SealogEventLoopSaturated
        expr: histogram_quantile(0.9, sum by (job, instance, le) (rate(sealog_event_loop_lag_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.instance }} is often more than 100 ms late."
          runbook: event_loop_lag

      - alert: SealogInternalErrors
        expr: increase(sealog_internal_errors_total[15m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Requests to {{ $labels.instance }} ended in an exception."
          runbook: internal_errors
