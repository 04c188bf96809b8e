"""What a node reports about itself: its status, its readiness, and who owns a session.

Everything here is read-only. All results consist of plain JSON types, so that the HTTP API, the command line and the
application see the same data. The functions run on the node's event loop, unless they say otherwise.
"""

from datetime import datetime
from typing import TYPE_CHECKING

from raftstore.config.timings import keys_of
from raftstore.core.proposals import BEFORE_PROPOSAL
from raftstore.errors import Unavailable
from raftstore.node.requests import ungated
from raftstore.node.requests.scans import living, swept
from raftstore.node.serving.departures import Act
from raftstore.ownership import ATTACHED, SessionRecord, to_session
from raftstore.ownership.gateway_reports import GatewayReport
from raftstore.ownership.nodes import FORMER_CLUSTER
from raftstore.ownership.records import is_lost, may_act_ms
from raftstore.ownership.ungated import Hold, may_serve
from raftstore.protocol.ops import SESSION_ID
from raftstore.raft.pysyncobj_adapter import CANDIDATE, LEADER
from raftstore.status import Explanation, LeaseStatus, Outcome, OutcomeKind, PeerStatus, Role, Status, WorkerRelease
from raftstore.system.wording import counted
from raftstore.transport.revocations import Revocations, shown_names
from raftstore.types import OpId, Reason
from raftstore.version import __version__

if TYPE_CHECKING:
    from raftstore.node.runtime import Runtime

WORKER_PIDS_SHOWN = 4  # The status names this many processes of each release, and only counts the other workers.

EXPLANATIONS: dict[Reason, str] = {
    Reason.OWNERSHIP_CONFLICT: "another node owns it; reattach there, or fail over here when its lease has expired",
    Reason.SESSION_NOT_FOUND: "no session has this id, or it ended so long ago that the cluster has forgotten it",
    Reason.SESSION_EXPIRED: "it has expired, and the cluster is about to end it; create a new session",
    Reason.SESSION_TERMINATED: "it has ended; create a new session, or pass its version to revive it",
    Reason.SESSION_FROZEN: "it is being moved, and its new owner must resume it first; try again in a moment",
    Reason.NODE_NOT_LIVE: "the lease of this node has expired, or the node has left the cluster",
    Reason.NODE_FENCED: "a newer process is running with this node's id",
    Reason.OWNER_STILL_LIVE: "an older process of this node may still act for it; wait until its lease has expired",
}


def role(runtime: Runtime) -> Role:
    """Return "leader", "follower" or "candidate", or "learner" for a node whose vote does not count.

    A node that does not belong to a cluster yet is "new".
    """
    raft = runtime.core.raft
    if not raft.cluster_id:
        return "new"
    if not raft.has_seat:
        return "learner"
    if raft.role == LEADER:
        return "leader"
    return "candidate" if raft.role == CANDIDATE else "follower"


def _why_unready(runtime: Runtime) -> Unavailable | None:
    """Return the refusal that callers get, unless it is a disk problem that does not stop the gateway from serving.

    Such a gateway includes the disk in its own health, and knows whether another gateway is healthier.
    """
    core = runtime.core
    refusal = core.why_refused()
    is_of_disk = refusal is not None and refusal.reason is Reason.OVERLOADED and not core.proposals.is_full
    return None if is_of_disk and runtime.application.kind == "gateway" else refusal


def node_status(runtime: Runtime, why_not_serving: str | None, group_problem: str | None) -> Status:
    """Return the node's status. `why_not_serving` comes from the gateway, and `group_problem` from the API."""
    core = runtime.core
    raft = runtime.core.raft
    machine = runtime.machine
    refusal = _why_unready(runtime)
    not_ready = why_not_serving if refusal is None else str(refusal)
    cluster_map = machine.cluster_map
    certificates = runtime.links.certificates
    in_file = Revocations() if certificates is None else certificates.revocations
    in_cluster = {} if certificates is None else certificates.revoked_in_cluster()
    status: Status = {
        "cluster": runtime.config.cluster,
        "members": [] if cluster_map is None else list(cluster_map.node_ids),
        "cluster_id": raft.cluster_id,
        "voters": sorted(raft.seats),
        "unseated": _unseated(runtime),
        "data_dir": str(runtime.config.node(runtime.node_id).data_dir),
        "not_rejoined": _not_rejoined(runtime),
        "map_version": 0 if cluster_map is None else cluster_map.version,
        "level": 0 if cluster_map is None else cluster_map.level,
        "level_max": core.levels[runtime.node_id][1],
        "level_hold": core.level_hold,
        "release": __version__,
        "node": runtime.node_id,
        "incarnation": f"{runtime.incarnation:016x}",
        "role": role(runtime),
        "is_witness": core.is_witness,
        "leader": raft.leader_id,
        "term": raft.term,
        "commit_index": raft.commit_index,
        "applied_index": raft.last_applied,
        "last_index": raft.journal.last_index,
        "last_term": raft.journal.last_term,
        "quorum": raft.has_quorum,
        "ready": not_ready is None,
        "not_ready": not_ready,
        "lease_remaining_ms": core.lease.remaining_ms(),
        "cluster_time_ms": core.cluster_clock.now_ms(),
        "sessions_owned": len(core.owned),
        "sessions_unserved": _count_unserved(runtime),
        "workers_connected": runtime.registry.workers_connected,
        "worker_releases": _worker_releases(runtime),
        "worker_group_problem": group_problem,
        "sessions_total": len(machine.sessions),
        "sessions_ended": machine.tally.ended,
        "sessions_max": int(machine.params["sessions_max"]),
        "floor": machine.floor,
        "chain_head": machine.head.hex(),
        "chain_index": machine.index,
        "event_seq": runtime.audit_end,
        "audit_problem": runtime.audit.problem,
        "peers": _peers(runtime),
        "nodes": _nodes(runtime),
        "counters": _counters(runtime),
        "histograms": {
            "op_latency_seconds": core.replica.commit_latency.as_dict(),
            "log_sync_seconds": runtime.persistence.sync_latency.as_dict(),
            **runtime.registry.statistics.histograms(),
        },
        "certificate_end_ms": None if certificates is None else _unix_ms(certificates.checked.end),
        "certificate_renew_ms": None if certificates is None else _unix_ms(certificates.checked.renew_at),
        "authority_renew_ms": None if certificates is None else _unix_ms(certificates.checked.authority_renew_at),
        "due_callers": [
            {"name": due.name, "role": due.role, "end_ms": round(due.end_s * 1_000)}
            for due in (() if certificates is None else certificates.due_callers())
        ],
        "link_problems": runtime.links.problems(),
        "duplicates": runtime.links.duplicates(),
        "conntrack_full": _with_full_table(runtime),
        "authority": None if certificates is None else certificates.checked.authority,
        "authorities": None if certificates is None else list(certificates.checked.trusted),
        "revoked": in_file.shown_names(also=in_cluster),
        "revoked_by_file": in_file.shown_names(),
        "revoked_by_cluster": shown_names(in_cluster),
        "revoked_before": in_file.shown_times(in_cluster),
        "revoked_problems": in_file.shown_problems(),
        "security_events": runtime.event_log.newest(),
        "last_event_ms": runtime.event_log.last_by_kind_ms(),
        "last_fenced_ms": runtime.event_log.last_fenced_ms(),
        "wall_ms": runtime.clock.wall_ms(),  # after the events, so that none of them is later
        "unreleased": runtime.releaser.unreleased(),
        "drain": runtime.drain.progress(),
        "stopped": core.stopped,
        "timing": keys_of(core.config.timing),
        "strategy": runtime.config.strategy,
    }
    # A gateway that runs all of doctor's checks replaces it with their findings.
    if shortage := runtime.persistence.watch.inode_shortage:
        status["doctor"] = [shortage]
    return status


def _unseated(runtime: Runtime) -> list[str]:
    """Return the voters, among this node and its connected peers, whose seats belong to other data directories."""
    raft = runtime.core.raft
    running = {peer: raft.peers[peer].store_id for peer in raft.peer_ids if raft.is_connected(peer)}
    running[runtime.node_id] = raft.store_id
    return sorted(voter for voter, store_id in raft.seats.items() if running.get(voter, store_id) != store_id)


def _with_full_table(runtime: Runtime) -> list[str]:
    """Return the live gateways that report a full conntrack table. Without a majority, the reports may be stale."""
    machine = runtime.machine
    if not runtime.core.raft.has_quorum:
        return []
    reports = {node_id: GatewayReport.read(machine.table, node_id) for node_id in sorted(machine.nodes)}
    return [
        node_id
        for node_id, report in reports.items()
        if report.is_table_full and report.is_from(machine.nodes[node_id].incarnation) and runtime.is_node_live(node_id)
    ]


def _unix_ms(time: datetime) -> int:
    return round(time.timestamp() * 1_000)


def _not_rejoined(runtime: Runtime) -> list[str]:
    """Return the members that have not rejoined since the cluster was restored. They need empty data directories."""
    raft = runtime.core.raft
    previous = {node_id for node_id, node in runtime.machine.nodes.items() if node.incarnation == FORMER_CLUSTER}
    # A witness never joins, so only its seat shows that it has been here.
    return [
        peer for peer in raft.peer_ids if peer in previous and peer not in raft.seats and not raft.is_connected(peer)
    ]


def _count_unserved(runtime: Runtime) -> int:
    """Return how many sessions are bound here, although this node neither acts for them nor is giving them up."""
    leaving = (living(runtime, session_id, runtime.node_id) for session_id in runtime.owned.giving_up())
    bound_but_leaving = sum(record is not None and record.state == ATTACHED for record in leaving)
    return runtime.machine.tally.attached.get(runtime.node_id, 0) - len(runtime.owned) - bound_but_leaving


def _worker_releases(runtime: Runtime) -> list[WorkerRelease]:
    rows: dict[str | None, WorkerRelease] = {}
    for release, pid in runtime.registry.worker_releases.values():
        row = rows.setdefault(release, {"release": release, "count": 0, "pids": []})
        row["count"] += 1
        if pid and pid not in row["pids"] and len(row["pids"]) < WORKER_PIDS_SHOWN:
            row["pids"].append(pid)
    return list(rows.values())


def _peers(runtime: Runtime) -> list[PeerStatus]:
    rows: list[PeerStatus] = []
    for replication in runtime.core.raft.peer_status():
        link = runtime.links.peer_info(replication["node"])
        levels = runtime.core.levels.get(replication["node"])
        rows.append(
            {
                **replication,
                "incarnation": None if link is None else f"{link.incarnation:016x}",
                "address": None if link is None else link.address,
                "rtt_us": None if link is None else link.rtt_us,
                "rtt_min_us": None if link is None else link.rtt_min_us,
                "queued_bytes": None if link is None else link.queued_bytes,
                "level_max": None if levels is None else levels[1],
                "keeps_commits": replication["node"] in runtime.core.forgotten_commits.keepers,
            }
        )
    return rows


def _nodes(runtime: Runtime) -> list[LeaseStatus]:
    now_ms = runtime.core.cluster_clock.now_ms()
    tally = runtime.machine.tally
    return [
        {
            "node": node_id,
            "incarnation": f"{node.incarnation:016x}",
            "live": not node.left and node.lease_until_ms > now_ms,
            "draining": node.draining,
            "left": node.left,
            "lease_until_ms": node.lease_until_ms,  # cluster time
            "lease_remaining_ms": max(0, node.lease_until_ms - now_ms),
            "may_act_ms": may_act_ms(node, now_ms),
            "sessions": tally.owned.get(node_id, 0),
            "attached": tally.attached.get(node_id, 0),
            "is_ungated": may_serve(runtime.machine, node_id),
        }
        for node_id, node in sorted(runtime.machine.nodes.items())
    ]


def _counters(runtime: Runtime) -> dict[str, int]:
    core = runtime.core
    return {
        **{f"ops:{kind}:{outcome}": n for (kind, outcome), n in sorted(core.replica.outcomes.items())},
        **dict(sorted(runtime.counters.items())),
        "batches": core.leader.batches,
        "batched_ops": core.leader.batched_ops,
        "pending_ops": len(core.proposals),
        "audit_backlog": runtime.audit.backlog,
        "audit_durable_number": runtime.audit.durable_number,
        "workers_lost": runtime.registry.workers_lost,
        **runtime.registry.statistics.counters(),
        "messages_dropped": core.outbox.dropped,
        "snapshots_installed": core.raft.snapshots_installed,
        **runtime.persistence.counters(),
        **{f"link:{name}": n for name, n in runtime.links.counters.items()},
    }


def explain(runtime: Runtime, session_id: str) -> Explanation:
    """Return who owns the session, and why a reattach at this node would be refused now.

    The answer comes from this replica, without contacting other nodes.
    """
    SESSION_ID.validate(session_id)
    core = runtime.core
    machine = runtime.machine
    record = swept(runtime, session_id)
    elsewhere = runtime.why_elsewhere(session_id)
    refusal = core.why_refused() or elsewhere
    owner = elsewhere.owner if elsewhere is not None else None if record is None else record.owner
    if refusal is not None:
        reason: str | None = refusal.reason
        detail = refusal.detail
    else:
        now_ms = core.cluster_clock.now_ms()
        reason = machine.explain(session_id, runtime.node_id, runtime.incarnation, now_ms)
        detail = "" if reason is None else EXPLANATIONS.get(reason, "")
        if reason is Reason.OWNERSHIP_CONFLICT and owner is not None and runtime.takeovers.is_gone(owner):
            detail = _about_lost_owner(runtime, owner)
        elif reason is None and not runtime.departures.allows(session_id, Act.BIND):
            reason, detail = Reason.SESSION_FROZEN, "this node is handing it over to another one; try again in a moment"
    explanation: Explanation = {
        "session": None if record is None else to_session(record).as_dict(),
        "owner": owner,
        "owned_since_index": None if record is None else record.owned_since,
        "owned_here": core.owned.owns(session_id),
        "unserved": None if record is None else _why_unserved(runtime, record),
        "reattach_here": "would be accepted with the current version" if reason is None else "would be refused",
        "reason": reason,
        "detail": detail,
        "replica_index": machine.index,
        "node": runtime.node_id,
    }
    if address := runtime.public_address(owner):
        explanation["owner_address"] = address
    return explanation


def _about_lost_owner(runtime: Runtime, owner: str) -> str:
    if may_serve(runtime.machine, owner):
        return ungated.advice(Hold(owner, Reason.OWNERSHIP_CONFLICT))
    return f"its owner {owner} has no lease; start or reconnect it, or run: raftstore failover --from {owner}"


def _why_unserved(runtime: Runtime, record: SessionRecord) -> str | None:
    """Return why no node acts for a bound session. For another owner, this node can see only the lease."""
    owner = record.owner
    if record.state != ATTACHED:
        return None
    if owner != runtime.node_id:
        is_gone = is_lost(runtime.machine.nodes.get(owner), runtime.machine.clock_ms)
        return f"its owner {owner} has no lease" if is_gone else None
    if hand_over := runtime.departures.forbidding(record.session_id, Act.BIND):
        if hand_over.offer is None:
            return f"{owner} is releasing it for {hand_over.requester}"
        return f"{owner} has released it for {hand_over.requester}, which has not taken it yet"
    if runtime.owned.owns(record.session_id) or not runtime.departures.allows(record.session_id, Act.SERVE):
        return None
    if not runtime.core.lease.is_held:
        return f"its owner {owner} has no lease"
    if record.owner_inc != runtime.incarnation:
        return f"a previous process of {owner} bound it; its client has to attach again"
    return f"{owner} has stopped acting for it, for example in an outage; its program or its client has to attach again"


def outcome(runtime: Runtime, op_id: OpId) -> Outcome | None:
    """Return the outcome of one of this process's operations, or None if it is another process's or was forgotten."""
    if (op_id.node_id, op_id.incarnation) != (runtime.node_id, runtime.incarnation):
        return None
    answer = runtime.core.proposals.outcome(op_id.seq)
    if answer is None:
        return None
    kind: OutcomeKind
    if not answer.decided:
        kind = "unknown"
    elif answer.reason is None:
        kind = "committed"
    else:
        kind = "unavailable" if answer.reason in BEFORE_PROPOSAL else "rejected"
    session = None if answer.record is None else to_session(answer.record).as_dict()
    return {"outcome": kind, "reason": answer.reason, "session": session, "log_index": answer.log_index}


def ready(runtime: Runtime, why_not_serving: str | None = None) -> list[tuple[str, bool, str]]:
    """Return whether this node can accept operations now. Each check has a name, a result and a detail."""
    core = runtime.core
    raft = runtime.core.raft
    refusal = _why_unready(runtime)
    lag = raft.commit_index - raft.last_applied
    behind = counted(lag, "committed entry", "committed entries")
    certificates = runtime.links.certificates
    return [
        ("serving", core.stopped is None and not core.is_stopping, core.stopped or "ok"),
        ("quorum", raft.has_quorum, f"leader {raft.leader_id}" if raft.has_quorum else "no leader with a majority"),
        ("lease", core.lease.is_held, f"{core.lease.remaining_ms()} ms left"),
        ("caught_up", lag <= runtime.config.limits.inflight_entries_max, f"{behind} not applied"),
        ("accepting", refusal is None, "ok" if refusal is None else str(refusal)),
        (
            "certificate",
            True,
            "not used" if certificates is None else f"expires on {certificates.checked.end:%Y-%m-%d}",
        ),
        *([("gateway", False, why_not_serving)] if why_not_serving else []),
    ]


def alive(runtime: Runtime) -> list[tuple[str, bool, str]]:
    """Return whether this process is alive, regardless of the cluster: its event loop and its disk respond."""
    stall_ms = (runtime.clock.now_ns() - runtime.core.last_tick_ns) // 1_000_000
    limit_ms = runtime.core.config.timing.loop_stall_max_ms
    failed = runtime.failed
    disk_ok, disk_detail = runtime.persistence.watch.health()
    return [
        ("loop", stall_ms <= limit_ms, f"last tick {stall_ms} ms ago"),
        ("disk", disk_ok, disk_detail),
        ("node", failed is None, "ok" if failed is None else f"{failed[0]}: {failed[1]}"),
    ]
