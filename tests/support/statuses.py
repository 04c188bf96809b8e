"""Complete statuses of a healthy node, in which a test names only the keys that matter to it."""

from typing import Any

from raftstore.config.timings import DEDICATED
from raftstore.members import LEVEL_MAX
from raftstore.version import __version__

WALL_MS = 1_800_000_000_000


def node_status(node: str = "vpn-1", **keys: Any) -> dict[str, Any]:
    """Return the status of a follower that serves, and that knows of no peer, lease or session."""
    return {
        "cluster": "test",
        "members": [],
        "cluster_id": "",
        "voters": [],
        "unseated": [],
        "data_dir": f"data/{node}",
        "not_rejoined": [],
        "map_version": 0,
        "level": LEVEL_MAX,
        "level_max": LEVEL_MAX,
        "level_hold": None,
        "release": __version__,
        "node": node,
        "incarnation": "00000000000000a1",
        "role": "follower",
        "is_witness": False,
        "leader": None,
        "term": 1,
        "commit_index": 1,
        "applied_index": 1,
        "last_index": 1,
        "last_term": 1,
        "quorum": True,
        "ready": True,
        "not_ready": None,
        "lease_remaining_ms": 400,
        "cluster_time_ms": 0,
        "wall_ms": WALL_MS,
        "sessions_owned": 0,
        "sessions_unserved": 0,
        "workers_connected": 0,
        "worker_group_problem": None,
        "sessions_total": 0,
        "sessions_ended": 0,
        "sessions_max": 1_000_000,
        "floor": 0,
        "chain_head": "ab" * 32,
        "chain_index": 1,
        "event_seq": 0,
        "audit_problem": None,
        "peers": [],
        "nodes": [],
        "counters": {},
        "histograms": {},
        "certificate_end_ms": None,
        "certificate_renew_ms": None,
        "authority_renew_ms": None,
        "link_problems": [],
        "duplicates": [],
        "conntrack_full": [],
        "authority": None,
        "authorities": None,
        "revoked": [],
        "revoked_by_file": [],
        "revoked_before": {},
        "revoked_by_cluster": [],
        "revoked_problems": [],
        "security_events": [],
        "last_event_ms": {},
        "last_fenced_ms": None,
        "unreleased": [],
        "drain": None,
        "stopped": None,
        "timing": dict(DEDICATED.keys),
        "strategy": "shared",
    } | keys


def peer_status(node: str, **keys: Any) -> dict[str, Any]:
    """Return a row of `peers` for a connected member, about whose connection nothing is known."""
    unknown = dict.fromkeys(("incarnation", "address", "rtt_us", "rtt_min_us", "queued_bytes", "level_max"))
    return {"node": node, "connected": True, "keeps_commits": False} | unknown | keys


def address_status(state: str = "announced", **keys: Any) -> dict[str, Any]:
    """Return the `address` of a gateway that has just got the virtual IP."""
    announced_at = 1 if state == "announced" else None
    history = {"home": None, "tried": [], "held_ms": 0}
    return {"state": state, "epoch": 1, "announced_at": announced_at, "problem": None} | history | keys


def lease_status(node: str, *, live: bool = True, **keys: Any) -> dict[str, Any]:
    """Return a row of `nodes` for a node without sessions."""
    remaining_ms = 2_500 if live else 0
    return {
        "node": node,
        "incarnation": "00000000000000a1",
        "live": live,
        "draining": False,
        "left": False,
        "lease_until_ms": remaining_ms,
        "lease_remaining_ms": remaining_ms,
        "may_act_ms": remaining_ms,
        "sessions": 0,
        "attached": 0,
        "is_ungated": False,
    } | keys
