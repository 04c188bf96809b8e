# Alert rules for Prometheus. Limits that depend on cluster.conf are those of its defaults.
# `page` should wake somebody up, and `ticket` can wait until the morning.
groups:
  - name: raftstore
    rules:
      - alert: RaftstoreNoMajority
        expr: 'raftstore_quorum == 0'
        for: 5s
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} refuses everything'
          description: 'It knows no leader with a majority. Do not restart it. Look at `raftstore status`.'
      - alert: RaftstoreNotOneLeader
        expr: 'sum by (job) (raftstore_role{role="leader"}) != 1 and on (job) raftstore_peer_connected'
        for: 10s # Sticky nodes, each of which leads alone, have no peers.
        labels: { severity: page }
        annotations:
          summary: 'The cluster has {{ $value }} leaders'
          description: 'With 0 it refuses all changes. For moments there can be 2, because the old one has not noticed yet. It cannot commit anything.'
      - alert: RaftstoreNoLease
        expr: 'raftstore_lease_remaining_seconds == 0 unless on (instance) raftstore_witness == 1'
        for: 5s
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} may act for no session'
          description: 'Its log says why it has no lease.'
      - alert: RaftstoreStaysLearner
        expr: 'raftstore_role{role="learner"} == 1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} does not catch up'
          description: 'It has no vote. This is as it should be if somebody added it as a learner.'
      - alert: RaftstorePeerLost
        expr: 'raftstore_peer_connected == 0'
        for: 30s
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} has lost {{ $labels.peer }}'
          description: 'The cluster survives one failure less. If sessions wait, `raftstore status` says what to type.'
      - alert: RaftstoreSilent
        # The other series of a node end with it. Its job knows that the target was a node.
        expr: 'up == 0 and on (job) last_over_time(raftstore_node_info[1d])'
        for: 30s
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: 'Its process or its machine has stopped, or its API cannot be reached. `raftstore status` says what to type. The clients of a sticky node wait for this node, or log in again elsewhere.'
      - alert: RaftstorePeerLags
        expr: 'deriv(raftstore_peer_lag_entries[1m]) > 0 and raftstore_peer_lag_entries > 1000'
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.peer }} cannot follow the leader'
          description: 'Look at its disk, CPU and network.'
      - alert: RaftstoreManyElections
        expr: 'increase(raftstore_term[10m]) > 3'
        labels: { severity: ticket }
        annotations:
          summary: 'The leader changes again and again'
          description: 'Look at the network and the CPUs.'
      - alert: RaftstoreSecurityEvent
        expr: 'raftstore_event_total{kind!~"AUDIT_GAP|SNAPSHOT_INSTALLED"} - (raftstore_event_total offset 5m or raftstore_event_total * 0) > 0'
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} reports {{ $labels.kind }}'
          description: 'The page "Troubleshooting" of the manual explains each kind. A series begins with its first event, so `increase` would miss that one.'
      - alert: RaftstoreSessionsFenced
        expr: 'raftstore_fenced_sessions_total - (raftstore_fenced_sessions_total offset 5m or raftstore_fenced_sessions_total * 0) > 0'
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} had to stop acting for sessions'
          description: 'Its lease had ended, because it was cut off or too slow.'
      - alert: RaftstoreCallersRefused
        expr: 'rate(raftstore_refused_total[5m]) > 1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} refuses callers: {{ $labels.reason }}'
          description: 'The page "Troubleshooting" of the manual says what each reason means.'
      - alert: RaftstoreOperationsTooLate
        expr: 'sum by (instance) (rate(raftstore_ops_total{outcome=~"DEADLINE_PASSED|REQUEST_EXPIRED"}[5m])) > 0.1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'Operations of {{ $labels.instance }} come too late'
          description: 'The cluster is slow, or this node is cut off.'
      - alert: RaftstoreReplay
        expr: 'rate(raftstore_ops_total{outcome="REPLAY_DETECTED"}[5m]) > 0.1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'Somebody repeats old reattaches at {{ $labels.instance }}'
          description: 'The cluster refuses them. The audit trail names the sessions.'
      - alert: RaftstoreStrangers
        expr: 'rate(raftstore_link_total{event=~"UNAUTHENTICATED_PEER|HELLO_REFUSED.*"}[5m]) > 0.01'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} refuses connections of other nodes'
          description: 'Strangers connect, or a certificate is wrong. The log says more.'
      - alert: RaftstoreCertificateEnds
        expr: 'raftstore_certificate_end_timestamp_seconds - time() < 30 * 86400'
        labels: { severity: ticket }
        annotations:
          summary: 'The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}'
          description: 'Renew it with `raftstore cert renew`.'
      - alert: RaftstoreDiskFillsUp
        expr: 'raftstore_disk_free_bytes < 2 * 268435456'
        labels: { severity: page }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is nearly full'
          description: 'This limit is twice disk_free_min_bytes. Below that the node refuses operations.'
      - alert: RaftstoreDiskTooSlow
        expr: 'raftstore_storage_backlog_bytes > 16 * 1024 * 1024'
        for: 10s
        labels: { severity: page }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is too slow'
          description: 'At 64 MiB the node refuses operations.'
      - alert: RaftstoreAuditTooSlow
        expr: 'raftstore_audit_backlog_events > 100000'
        labels: { severity: ticket }
        annotations:
          summary: 'The disk of the audit files of {{ $labels.instance }} is too slow'
          description: 'This limit is a tenth of backlog_events_max.'
      - alert: RaftstoreManySessions
        expr: 'raftstore_sessions - raftstore_tombstones > 0.7 * raftstore_sessions_max'
        labels: { severity: ticket }
        annotations:
          summary: 'There is little room for new sessions'
          description: 'Raise it in time with `raftstore config set sessions.sessions_max NUMBER`.'
      - alert: RaftstoreSlowOperations
        expr: 'histogram_quantile(0.99, rate(raftstore_op_latency_seconds_bucket[5m])) > 0.2'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'Operations of {{ $labels.instance }} are slow'
          description: 'This limit is a tenth of op_timeout_ms. Compare with the time of the disk.'
      - alert: RaftstoreSlowSyncs
        expr: 'histogram_quantile(0.99, rate(raftstore_log_sync_seconds_bucket[5m])) > 0.1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'The disk of the log of {{ $labels.instance }} is slow'
          description: 'Every change waits for it.'
      - alert: RaftstoreTooMuchLoad
        expr: 'raftstore_pending_ops > 4096'
        for: 10s
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} has too much to do'
          description: 'This limit is half of pending_ops_max. Beyond that the node refuses operations.'
      - alert: RaftstoreRestartsOrTwoProcesses
        expr: 'count by (job, node) (count_over_time(raftstore_node_info[4m])) > 1'
        for: 5m
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.node }} restarts again and again, or runs twice'
          description: 'Two processes may run under one id. Find both and stop one of them.'
