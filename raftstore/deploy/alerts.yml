# Prometheus alert rules. Thresholds that depend on cluster.conf assume its defaults.
#
# `page` should wake someone up: clients are cut off or soon will be, or a guarantee was violated. `ticket` can wait
# until the morning: the cluster serves, but may not survive the next failure. Routine maintenance never pages. `cause`
# is the name that `raftstore status -o json` uses for the same problem.
#
# A cluster is the nodes of one job that have the same `cluster` in their cluster.conf. Each target has one node.
groups:
  - name: raftstore
    rules:
      - record: raftstore:node
        # `raftstore:node and on (job, instance) ...` selects the nodes that meet a condition, with their clusters.
        expr: 'group by (job, instance, cluster) (raftstore_node_info)'
      - record: raftstore:down
        # A program with its own metrics still responds to scrapes while its node has stopped or is blocked.
        expr: 'up == 0 or raftstore_up == 0'
      - record: raftstore:unscraped
        # Prometheus cannot reach this node, but a node with a majority can, so it may well be serving.
        expr: >-
          group by (job, instance, cluster) (
            last_over_time(raftstore_node_info[1d]) and on (job, instance) up == 0
            and on (job, cluster, node) label_replace(
              (raftstore_peer_connected == 1 and on (job, instance) raftstore_quorum == 1)
              * on (job, instance) group_left (cluster) raftstore:node,
              "node", "$1", "peer", "(.+)"
            )
          )
      - record: raftstore:possible_owner
        # The gateways of a cluster, or all its nodes if it has none.
        expr: '(raftstore:node and on (job, instance) raftstore_gateway_fitness) or on (job, cluster) raftstore:node'

      - record: raftstore:event_time
        # The time of the last event of each kind, on Prometheus's clock, because the node's clock may be wrong.
        expr: >-
          (
            raftstore_last_event_timestamp_seconds
            or label_replace(raftstore_last_fenced_timestamp_seconds, "kind", "fenced_sessions", "", "")
          )
          + on (job, instance) group_left () (timestamp(raftstore_clock_timestamp_seconds) - raftstore_clock_timestamp_seconds)
      - record: raftstore:new_events
        # An event is new for 15 minutes, even if its node has stopped or restarted since. The value is its age.
        expr: 'time() - max_over_time(raftstore:event_time[15m]) < 15 * 60'
      - record: raftstore:clients_unanswered
        # A single client may be talking to a dead host, so it counts only on a gateway that does not pass a probe step.
        # Silent clients may have left, so they count only if there are many, or if a probe cannot get in either.
        # A node that owns sessions but does not measure its traffic may well be answering.
        expr: >-
          (
            sum by (job, cluster) (raftstore_gateway_unanswered_clients * on (job, instance) group_left (cluster) raftstore:node) >= 2
            or group by (job, cluster) (
              raftstore:node and on (job, instance) raftstore_gateway_unanswered_clients > 0
              and on (job, instance) raftstore_gateway_probe{result!~"passes|unknown"} == 1
            )
            or sum by (job, cluster) (raftstore_gateway_silent_clients * on (job, instance) group_left (cluster) raftstore:node) >= 10
            or group by (job, cluster) (
              raftstore:node and on (job, instance) raftstore_gateway_silent_clients > 0
              and on (job, instance) raftstore_gateway_probe{step=~"handshake|tunnel|virtual_ip", result=~"fails|disputed"} == 1
            )
          )
          unless on (job, cluster) (
            raftstore:node and on (job, instance) raftstore_sessions_owned > 0
            unless on (job, instance) raftstore_gateway_answering
          )
          unless on (job, cluster) (raftstore:node and on (job, instance) raftstore_gateway_answering == 1)

      # --- Clients are cut off ----------------------------------------------------------------------------------------
      - alert: RaftstoreNoNodeAnswers
        expr: >-
          group by (job, cluster) (last_over_time(raftstore_node_info[1d]) and on (job, instance) raftstore:down)
          unless on (job, cluster) raftstore:node
        for: 15s
        labels: { severity: page, cause: no_node_answers }
        annotations:
          summary: 'No node of {{ $labels.cluster }} answers'
          description: 'If `raftstore status` gets no answer either, start or reconnect the nodes. Otherwise check the network path and certificate that Prometheus uses.'
      - alert: RaftstoreNoMajority
        expr: >-
          group by (job, cluster) (raftstore:node and on (job, instance) raftstore_role{role="new"} == 0)
          unless on (job, cluster) (raftstore:node and on (job, instance) raftstore_quorum == 1)
        for: 10s
        labels: { severity: page, cause: no_majority }
        annotations:
          summary: '{{ $labels.cluster }} refuses all changes, and its gateways serve no clients'
          description: 'No node has a leader with a majority. Start or reconnect the nodes that `raftstore status` names. Do not restart nodes that are running.'
      - alert: RaftstoreNoGatewayFit
        expr: >-
          group by (job, cluster) (
            raftstore:node and on (job, instance) raftstore_gateway_fitness
            and on (job, instance) raftstore_quorum == 1 and on (job, instance) raftstore_draining == 0
          )
          unless on (job, cluster) (
            raftstore:node and on (job, instance) raftstore_gateway_fitness{fitness=~"healthy|strained"} == 1
            and on (job, instance) raftstore_ready == 1
          )
          unless on (job, cluster) (
            raftstore:unscraped and on (job, instance) last_over_time(raftstore_gateway_fitness{fitness=~"healthy|strained"}[1d]) == 1
          )
        for: 15s
        labels: { severity: page, cause: no_gateway_fit }
        annotations:
          summary: 'The VPN of {{ $labels.cluster }} may be down, because no gateway is healthy'
          description: 'Each gateway fails a check or a probe, or does not serve. Fix the fault that `raftstore status` reports for one of them.'
      - alert: RaftstoreNoHolder
        expr: >-
          group by (job, cluster) (
            raftstore:node and on (job, instance) raftstore_virtual_ip and on (job, instance) raftstore_quorum == 1
          )
          unless on (job, cluster) (raftstore:node and on (job, instance) raftstore_virtual_ip{state!="failed"} == 1)
          unless on (job, cluster) (
            raftstore:unscraped and on (job, instance) last_over_time(raftstore_virtual_ip[1d])
            unless on (job, cluster) (raftstore:node and on (job, instance) raftstore_virtual_ip{state="failed"} == 1)
          )
        for: 15s
        labels: { severity: page, cause: virtual_ip_unannounced }
        annotations:
          summary: 'The VPN of {{ $labels.cluster }} may be down, because no gateway has announced the virtual IP'
          description: '`raftstore status` says whether the announce program fails or the holder is unreachable. Fix the program, or start or reconnect the holder.'
      - alert: RaftstoreHolderFailsProbe
        # The virtual IP normally leaves such a holder within seconds.
        expr: >-
          raftstore:node and on (job, instance) raftstore_virtual_ip == 1
          and on (job, instance) raftstore_gateway_probe{step=~"forwarding|return_path",result="fails"} == 1
          and on (job, instance) raftstore_gateway_fitness{fitness=~"doubtful|unable"} == 1
          unless on (job, cluster) ALERTS{alertname="RaftstoreNoGatewayFit"}
        for: 30s
        labels: { severity: page, cause: holder_fails_probe }
        annotations:
          summary: 'The VPN of {{ $labels.cluster }} may be down, because {{ $labels.instance }} holds the virtual IP and fails a probe'
          description: '`raftstore status` shows the step and its remedy. `raftstore wireguard move --to NODE` tries another gateway.'
      - alert: RaftstoreConntrackFull
        # A gateway reports this for 30 s after its table was last full, so one burst does not page.
        expr: >-
          max by (job, cluster, owner) (
            raftstore_conntrack_full_sessions * on (job, instance) group_left (cluster) raftstore:node
          ) > 0
        for: 35s
        labels: { severity: page, cause: conntrack_full }
        annotations:
          summary: 'The conntrack table of {{ $labels.owner }} is full, so new connections of its clients are dropped'
          description: 'Raise the sysctl net.netfilter.nf_conntrack_max there. Nothing moves by itself. `raftstore status` says how to move the clients.'
      - alert: RaftstoreClientsUnanswered
        # The 15 s bridge a move, after which the next gateway starts counting from zero. A gateway counts a silent
        # client for up to a minute, so `for` must be longer than both together.
        expr: >-
          max_over_time(raftstore:clients_unanswered[15s])
          unless on (job, cluster) (raftstore:node and on (job, instance) raftstore_gateway_answering == 1)
        for: 80s
        labels: { severity: page, cause: clients_unanswered }
        annotations:
          summary: 'No gateway of {{ $labels.cluster }} answers any client, and clients seem to be cut off'
          description: '`raftstore status` says whether the clients are sending or silent, which gateways were tried, and what to check. If none was, try `raftstore wireguard move`.'
      - alert: RaftstoreAllClientsRefused
        expr: >-
          group by (job, cluster) (raftstore:node and on (job, instance) raftstore_clients{state="refused"} > 0)
          unless on (job, cluster) (raftstore:node and on (job, instance) raftstore_clients{state!="refused"} > 0)
        for: 15s
        labels: { severity: page, cause: clients_refused }
        annotations:
          summary: '{{ $labels.cluster }} refuses all its clients'
          description: '`raftstore status` says why. If server.key is not the key that they expect, restore that key and restart the gateways. To change the key, use `raftstore wireguard rotate-key`.'
      - alert: RaftstoreSessionsWait
        expr: 'max by (job, cluster, owner) (raftstore_sessions_waiting * on (job, instance) group_left (cluster) raftstore:node) > 0'
        for: 30s
        labels: { severity: page, cause: sessions_wait }
        annotations:
          summary: '{{ $value }} sessions are waiting for {{ $labels.owner }}, which has no lease'
          description: 'Start or reconnect it, or run `raftstore failover --from {{ $labels.owner }}`. If it has no gate, stop its VPN first. If the others are drained, run `raftstore undrain --node NODE`.'
      - alert: RaftstoreStickyNodeLost
        # A sticky node has no peers. A drained one had no sessions when it stopped.
        expr: >-
          raftstore:down and on (job, instance) last_over_time(raftstore_sessions_owned[1d]) > 0
          unless on (job, instance) last_over_time(raftstore_peer_connected[1d])
        for: 30s
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} does not answer, and no other node can take its sessions'
          description: 'If it is not running, start it with `raftstore run` or its service. Until then its clients wait, or log in again elsewhere.'
      - alert: RaftstoreSessionsFenced
        expr: 'max without (kind) (raftstore:new_events{kind="fenced_sessions"})'
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} had to stop acting for sessions'
          description: 'It was cut off or too slow, so its clients were interrupted. Check its load and its network. `raftstore status` says whether a slower timing would have helped.'
      - alert: RaftstoreCertificateExpired
        # Prometheus can no longer scrape such a node.
        expr: 'last_over_time(raftstore_certificate_end_timestamp_seconds[1d]) < time() and on (job, instance) up'
        labels: { severity: page, cause: certificate_expired }
        annotations:
          summary: 'The certificate of {{ $labels.instance }} has expired'
          description: 'The other nodes refuse it. Renew it with `raftstore cert renew`.'
      - alert: RaftstoreDiskFillsUp
        # A starting node reports -1 until it has measured its disk. An audit disk may be small, but must last a day.
        expr: '(raftstore_disk_free_bytes >= 0) < 2 * 268435456 or raftstore_audit_room_bytes <= raftstore_audit_growth_bytes / 7'
        labels: { severity: page }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is nearly full'
          description: 'Free some space. The node refuses new sessions below disk_free_min_bytes, which is half this threshold. See "The disk is full or failing" under "Troubleshooting" in the manual.'
      - alert: RaftstoreDiskTooSlow
        expr: 'raftstore_storage_backlog_bytes > 16 * 1024 * 1024'
        for: 10s
        labels: { severity: page }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is too slow'
          description: 'At a backlog of 64 MiB the node refuses operations. Stop other writers to that disk, or move the sessions away with `raftstore drain`.'

      # --- A promise is in danger -------------------------------------------------------------------------------------
      - alert: RaftstoreTwoClusters
        expr: >-
          count by (job, cluster) (
            group by (job, cluster, cluster_id) (raftstore_cluster_info * on (job, instance) group_left (cluster) raftstore:node)
          ) > 1
        for: 15s
        labels: { severity: page, cause: two_clusters }
        annotations:
          summary: '{{ $value }} clusters have the name {{ $labels.cluster }}'
          description: 'Old nodes may have come back after a recovery. `raftstore status` says which nodes to stop.'
      - alert: RaftstoreTwoHolders
        # The nodes are scraped at different times, so an ordinary move can briefly show two holders.
        expr: 'count by (job, cluster) (raftstore:node and on (job, instance) raftstore_virtual_ip == 1) > 1'
        for: 15s
        labels: { severity: page, cause: two_holders }
        annotations:
          summary: '{{ $value }} gateways of {{ $labels.cluster }} hold the virtual IP'
          description: '`raftstore status` says which one to stop. Keep the logs.'
      - alert: RaftstoreNotOneLeader
        # RaftstoreNoMajority covers the case of no leader. Sticky nodes each lead alone, and have no peers.
        expr: >-
          sum by (job, cluster) (raftstore_role{role="leader"} * on (job, instance) group_left (cluster) raftstore:node) > 1
          and on (job, cluster) (raftstore:node and on (job, instance) raftstore_peer_connected)
        for: 10s
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.cluster }} has {{ $value }} leaders'
          description: 'The one with the lower TERM in `raftstore status --wide` cannot commit anything. Restart it, and keep its log.'
      - alert: RaftstoreHistoriesDiffer
        expr: 'raftstore:new_events{kind=~"STATES_DIFFER|STATE_DIVERGENCE"}'
        labels: { severity: page, cause: histories_differ }
        annotations:
          summary: 'The state of {{ $labels.instance }} differs from that of another node'
          description: 'See STATE_DIVERGENCE under "Reasons and events" in the manual.'
      - alert: RaftstoreSecurityEvent
        expr: 'raftstore:new_events{severity="page",kind!~"STATES_DIFFER|STATE_DIVERGENCE"}'
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} reports {{ $labels.kind }}'
          description: 'Keep its log and its data directory. Then see {{ $labels.kind }} under "Reasons and events" in the manual.'

      # --- The next failover may fail ---------------------------------------------------------------------------------
      - alert: RaftstoreProbeFails
        expr: 'raftstore_gateway_probe{result="fails"} == 1'
        for: 1m
        labels: { severity: ticket, cause: gateway_unfit }
        annotations:
          summary: 'Probes of {{ $labels.instance }} fail at the step {{ $labels.step }}'
          description: 'Client traffic may not pass through it. See `raftstore status` for details.'
      - alert: RaftstoreGatewayUnfit
        expr: >-
          raftstore_gateway_fitness{fitness!="healthy"} == 1
          unless on (job, instance) raftstore_gateway_probe{result="fails"} == 1
          unless on (job, instance) raftstore_role{role="new"} == 1
        for: 1m
        labels: { severity: ticket, cause: gateway_unfit }
        annotations:
          summary: '{{ $labels.instance }} is {{ $labels.fitness }}'
          description: '`raftstore status` says why. "Health of gateways" in the manual explains the ranks.'
      - alert: RaftstoreGatewayWarns
        expr: 'raftstore_gateway_warnings > 0 unless on (job, instance) raftstore_gateway_fitness{fitness="healthy"} == 0'
        for: 1m
        labels: { severity: ticket, cause: gateway_warns }
        annotations:
          summary: '{{ $labels.instance }} warns of a problem'
          description: '`raftstore status` shows the warning.'
      - alert: RaftstoreDoctorObjects
        expr: 'raftstore_gateway_problems > 0'
        for: 1m
        labels: { severity: ticket, cause: doctor_objects }
        annotations:
          summary: 'Something is wrong with the machine of {{ $labels.instance }}'
          description: '`raftstore status` shows the problem and its remedy.'
      - alert: RaftstoreGatewaysDiffer
        expr: >-
          count by (job, cluster, setting) (
            group by (job, cluster, setting, value) (
              raftstore_gateway_setting_info * on (job, instance) group_left (cluster) raftstore:node
            )
          ) > 1
        for: 5m
        labels: { severity: ticket, cause: gateways_differ }
        annotations:
          summary: 'The gateways of {{ $labels.cluster }} differ in {{ $labels.setting }}'
          description: 'Clients may be cut off at the next failover. `raftstore status` shows the values.'
      - alert: RaftstoreClientsRefused
        expr: 'raftstore_gateway_refused_clients > 0'
        for: 1m
        labels: { severity: ticket, cause: clients_refused }
        annotations:
          summary: '{{ $labels.instance }} cannot serve {{ $value }} clients'
          description: '`raftstore status` says which ones, and why.'
      - alert: RaftstoreLinkMissing
        # Both ends have a majority through other nodes. This is stricter than `raftstore status`, which reports only a
        # connection that the next majority needs.
        expr: >-
          (raftstore_peer_connected == 0 and on (job, instance) raftstore_quorum == 1)
          * on (job, instance) group_left (cluster) raftstore:node
          and on (job, cluster, peer) label_replace(
            raftstore_node_info and on (job, instance) raftstore_quorum == 1, "peer", "$1", "node", "(.+)"
          )
        for: 30s
        labels: { severity: ticket, cause: link_missing }
        annotations:
          summary: '{{ $labels.instance }} cannot reach {{ $labels.peer }}, although both are running'
          description: 'The next failure may cost the majority. Check the network and the firewalls between their peer addresses.'
      - alert: RaftstorePeerLost
        expr: 'raftstore_peer_connected == 0 unless on (job, instance, peer) ALERTS{alertname="RaftstoreLinkMissing"}'
        for: 30s
        labels: { severity: ticket, cause: node_away }
        annotations:
          summary: '{{ $labels.instance }} has lost {{ $labels.peer }}'
          description: 'The cluster can tolerate one failure fewer. If sessions are waiting, `raftstore status` says what to run.'
      - alert: RaftstoreSilent
        # A node's other series disappear with it. Its job shows that the target was a node.
        expr: 'raftstore:down and on (job) last_over_time(raftstore_node_info[1d])'
        for: 30s
        labels: { severity: ticket, cause: node_away }
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: 'Its process or its machine has stopped, or its API cannot be reached. `raftstore status` says what to run.'
      - alert: RaftstoreNotReady
        expr: >-
          raftstore_ready == 0 and on (job, instance) raftstore_witness == 0 and on (job, instance) raftstore_draining == 0
          unless on (job, instance) (raftstore_gateway_fitness{fitness="healthy"} == 0 or raftstore_role{role="new"} == 1)
          or raftstore_quorum == 0 and on (job, instance) raftstore_witness == 1
        for: 1m
        labels: { severity: ticket, cause: node_not_ready }
        annotations:
          summary: '{{ $labels.instance }} is running but not serving'
          description: '`raftstore status` says why.'
      - alert: RaftstoreNoStandby
        # Maintenance drains a node for minutes. A sticky node has no peers, and never has a standby.
        expr: >-
          raftstore:possible_owner and on (job, instance) raftstore_draining == 1
          and on (job, instance) raftstore_peer_connected
          unless on (job, cluster) count by (job, cluster) (
            (raftstore:possible_owner or raftstore:unscraped) and on (job, instance) last_over_time(raftstore_ready[1d]) == 1
            unless on (job, instance) raftstore_draining == 1
          ) > 1
        for: 15m
        labels: { severity: ticket, cause: no_standby }
        annotations:
          summary: '{{ $labels.cluster }} has no standby, because {{ $labels.instance }} is drained'
          description: 'A drained node takes nothing over. When its maintenance is done, run `raftstore undrain --node NODE`.'
      - alert: RaftstoreNoLease
        expr: 'raftstore_lease_remaining_seconds == 0 unless on (job, instance) raftstore_witness == 1'
        for: 30s
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} cannot act for any session'
          description: 'Its log says why it has no lease.'
      - alert: RaftstoreRestartsOrTwoProcesses
        expr: 'count by (job, cluster, node) (count_over_time(raftstore_node_info[4m])) > 1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.node }} keeps restarting, or is running twice'
          description: 'Two processes may be running with the same id. Find both and stop one of them.'
      - alert: RaftstoreStaysLearner
        expr: 'raftstore_role{role="learner"} == 1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} is not catching up'
          description: 'It has no vote. That is expected if it was added as a learner.'
      - alert: RaftstoreNotBootstrapped
        expr: >-
          group by (job, cluster) (raftstore:node)
          unless on (job, cluster) (raftstore:node and on (job, instance) raftstore_role{role="new"} == 0)
        for: 5m
        labels: { severity: ticket, cause: not_bootstrapped }
        annotations:
          summary: 'The nodes of {{ $labels.cluster }} are not bootstrapped'
          description: 'If they used to be in a cluster, check their data volumes. Only if the cluster is new, run `raftstore bootstrap`.'

      # --- Other problems---------------------------------------------------------------------------------------------
      - alert: RaftstoreEvent
        expr: 'raftstore:new_events{severity="ticket"}'
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} reports {{ $labels.kind }}'
          description: 'See {{ $labels.kind }} under "Reasons and events" in the manual.'
      - alert: RaftstoreSessionsUnserved
        # A gateway rebinds its clients automatically.
        expr: 'raftstore_sessions_unserved > 0 unless on (job, instance) (raftstore_gateway_fitness or raftstore_clients)'
        for: 5m
        labels: { severity: ticket, cause: sessions_unserved }
        annotations:
          summary: '{{ $labels.instance }} is not serving {{ $value }} sessions still bound to it'
          description: 'Its program or the clients have to attach again, as after an outage.'
      - alert: RaftstoreDuplicateNode
        expr: 'raftstore_duplicate_nodes > 0'
        labels: { severity: ticket, cause: duplicate_node }
        annotations:
          summary: '{{ $labels.instance }} has refused a second process with the id of a member'
          description: 'A machine may have been copied. `raftstore status` names both addresses.'
      - alert: RaftstoreWorkerGroupRefused
        expr: 'raftstore_worker_group_refused > 0'
        for: 1m
        labels: { severity: ticket, cause: worker_group_refused }
        annotations:
          summary: '{{ $labels.instance }} cannot admit the group of its workers'
          description: 'Workers under their own user cannot connect. `raftstore status` says why.'
      - alert: RaftstoreNoWorkers
        # Only its past shows that a node should have workers, so this ends after a day.
        expr: >-
          raftstore_workers_connected == 0 and max_over_time(raftstore_workers_connected[1d]) > 0
          unless on (job, instance) raftstore_draining == 1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} has lost all its workers'
          description: 'It serves no clients. The logs of the node and of its workers say why.'
      - alert: RaftstoreWorkerLost
        # The node keeps its lease, so these sessions do not count as fenced. A graceful stop is not a loss.
        expr: 'increase(raftstore_workers_lost_total[15m]) > 0'
        labels: { severity: ticket }
        annotations:
          summary: 'A worker of {{ $labels.instance }} has lost its sessions'
          description: 'It died or missed its deadline, so its clients were interrupted. The log of the node names the process.'
      - alert: RaftstorePeerLags
        expr: 'deriv(raftstore_peer_lag_entries[1m]) > 0 and raftstore_peer_lag_entries > 1000'
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.peer }} cannot keep up with the leader'
          description: 'Check its disk, CPU and network.'
      - alert: RaftstoreManyElections
        expr: 'increase(raftstore_term[10m]) > 3'
        labels: { severity: ticket }
        annotations:
          summary: 'The leader keeps changing'
          description: 'Check the network and the CPUs.'
      - alert: RaftstoreCallersRefused
        # A login with `replace=False` expects SESSION_EXISTS.
        # A host's `get` is not an operation, so it has its own count.
        expr: >-
          sum without (call, outcome) (
            rate(raftstore_refused_total{reason!="SESSION_EXISTS"}[5m])
            or label_replace(
              rate(raftstore_host_call_seconds_count{call="get", outcome=~"NO_QUORUM|LEASE_LOST|OVERLOADED"}[5m]),
              "reason", "$1", "outcome", "(.+)"
            )
          ) > 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} refuses callers: {{ $labels.reason }}'
          description: '"Reasons and events" in the manual explains each reason.'
      - alert: RaftstoreOperationsTooLate
        # A host's call can also time out between operations, for example while another node hands the session over.
        expr: >-
          sum by (job, instance) (rate(raftstore_ops_total{outcome=~"DEADLINE_PASSED|REQUEST_EXPIRED"}[5m])) > 0.1
          or sum by (job, instance) (rate(raftstore_host_call_seconds_count{outcome="unknown"}[5m])) > 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'Operations on {{ $labels.instance }} miss their deadlines'
          description: 'The cluster is slow, or this node is cut off.'
      - alert: RaftstoreReplay
        # `reconnect` and `attach` refuse a replay before they propose anything. That of `reattach` reaches the log.
        expr: >-
          sum without (op, outcome, reason) (
            rate(raftstore_refused_total{reason="REPLAY_DETECTED"}[5m])
            or rate(raftstore_ops_total{outcome="REPLAY_DETECTED"}[5m])
          ) > 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'Old requests to reconnect are being replayed at {{ $labels.instance }}'
          description: 'They are refused. The log of the node names the sessions of hosts and workers, and the audit trail those of `reattach`.'
      - alert: RaftstoreStrangers
        expr: 'rate(raftstore_link_total{event=~"UNAUTHENTICATED_PEER|HELLO_REFUSED.*"}[5m]) > 0.01'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} is refusing peer connections'
          description: 'Unauthenticated hosts are connecting, or a certificate is wrong. See the log for details.'
      - alert: RaftstoreCertificateEnds
        expr: 'raftstore_certificate_end_timestamp_seconds - time() and raftstore_certificate_renew_timestamp_seconds <= time()'
        labels: { severity: ticket, cause: certificate_due }
        annotations:
          summary: 'The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}'
          description: 'Renew it with `raftstore cert renew`. `raftstore status` says if its CA is due instead.'
      - alert: RaftstoreCallerCertificateEnds
        expr: 'min without (instance) (raftstore_caller_certificate_end_timestamp_seconds)'
        labels: { severity: ticket, cause: certificate_due }
        annotations:
          summary: 'The certificate with which {{ $labels.caller }} calls is valid until {{ $value | humanizeTimestamp }}'
          description: 'Issue the next one with the command that `raftstore status` prints, and let its holder use it.'
      - alert: RaftstoreAuditIncomplete
        expr: 'raftstore_audit_incomplete > 0'
        for: 1m
        labels: { severity: ticket, cause: audit_incomplete }
        annotations:
          summary: 'The audit trail of {{ $labels.instance }} is incomplete'
          description: 'A file was truncated, renamed or deleted, as logrotate does, an earlier release deleted old files for lack of space, or the node cannot write. `raftstore status` says what to do.'
      - alert: RaftstoreAuditFillsDisk
        expr: 'raftstore_audit_room_bytes < raftstore_audit_growth_bytes'
        for: 5m
        labels: { severity: ticket, cause: audit_fills_disk }
        annotations:
          summary: 'The audit trail of {{ $labels.instance }} may fill its disk within a week'
          description: 'The node then refuses new sessions. Run `raftstore audit archive` with a directory on another disk, or set a retention with audit.files_max. See "Keep the trail for years" in the manual.'
      - alert: RaftstoreAuditTooSlow
        expr: 'raftstore_audit_backlog_events > 100000'
        labels: { severity: ticket }
        annotations:
          summary: 'The audit disk of {{ $labels.instance }} is too slow'
          description: 'This threshold is a tenth of backlog_events_max.'
      - alert: RaftstoreManySessions
        expr: 'raftstore_sessions - raftstore_tombstones > 0.7 * raftstore_sessions_max'
        labels: { severity: ticket }
        annotations:
          summary: 'The cluster is approaching its session limit'
          description: 'Raise the limit with `raftstore config set sessions.sessions_max NUMBER`.'
      - alert: RaftstoreEndedSessionsPileUp
        expr: >-
          raftstore_sessions > 0.9 * raftstore_sessions_max
          unless raftstore_sessions - raftstore_tombstones > 0.7 * raftstore_sessions_max
        labels: { severity: ticket }
        annotations:
          summary: 'Ended sessions are filling the session limit, because the cluster is not forgetting them'
          description: >-
            Check whether a gateway without a gate is unreachable or cannot release its clients, or raise the limit with
            `raftstore config set sessions.sessions_max NUMBER`.
      - alert: RaftstoreSlowOperations
        expr: 'histogram_quantile(0.99, rate(raftstore_op_latency_seconds_bucket[5m])) > 0.2'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'Operations on {{ $labels.instance }} are slow'
          description: 'This threshold is a tenth of op_timeout_ms. Compare it with the disk sync latency.'
      - alert: RaftstoreSlowCalls
        # Hosts queue their calls, so overload shows here and not in pending operations. One failover is over too soon.
        expr: 'histogram_quantile(0.99, sum without (outcome) (rate(raftstore_host_call_seconds_bucket[5m]))) > 2'
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: 'Clients of {{ $labels.instance }} wait long for {{ $labels.call }}'
          description: 'This threshold is op_timeout_ms. Check the load on the node, and how long on_release takes on each node.'
      - alert: RaftstoreSlowSyncs
        expr: 'histogram_quantile(0.99, rate(raftstore_log_sync_seconds_bucket[5m])) > 0.1'
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'The log disk of {{ $labels.instance }} is slow'
          description: 'Every change waits for it.'
      - alert: RaftstoreTooMuchLoad
        expr: 'raftstore_pending_ops > 4096'
        for: 10s
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} is overloaded'
          description: 'This threshold is half of pending_ops_max, above which the node refuses operations.'
