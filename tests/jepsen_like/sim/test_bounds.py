"""Every limit of the node is one that a seed can shrink, or is exempt for a reason."""

import ast
from dataclasses import fields
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

from jepsen_like.sim.plans import gateways as plan_gateways
from jepsen_like.sim.plans.bounds import CONSTANTS, HOST_BOUNDS, LIMITS, RAFT_BOUNDS, small_bounds
from raftstore.config.tables import LimitsTable
from raftstore.raft.pysyncobj_adapter import RaftTiming

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("audit", "core", "host", "node", "ownership", "raft", "storage", "transport")
FILES = (
    "protocol/codec",
    "protocol/worker_wire",
    "system/backlog",
    "system/batch_lock",
    "system/bridge",
    "system/throttle",
)
LISTED = {*CONSTANTS, *RAFT_BOUNDS, *HOST_BOUNDS, *plan_gateways.BOUNDS}

EXEMPT = {  # patterns for the end of a name, by reason
    "It is a duration.": ("*_MS", "*_S", "*_NS", "*_ns"),
    "It is a unit, a code, a version or a part of a format.": (
        *("_MILLION", "*_LEVEL", "*_FORMAT", "FORMAT_VERSION", "*_BITS", "*_MASK", "*_AT", "*_OVERHEAD_BYTES"),
        "reconciler.*_CODE",
        *("codec.*", "wal_format.*", "snapshot_format.*", "hard_state.*", "wal.SEGMENT_ID_BYTES", "converted.*"),
        *(
            "pysyncobj_adapter.FOLLOWER",
            "pysyncobj_adapter.CANDIDATE",
            "pysyncobj_adapter.LEADER",
            "peer_exchange.FIRST_KIND",
            "writer.JOB_BYTES",
        ),
        *("snapshot.HEADER", "snapshot.SESSIONS", "snapshot.RESULTS", "snapshot.TRAILER", "snapshot.TABLE"),
        *("snapshot.PACKED_SESSIONS", "leader.GROUP_HEADER_BYTES", "core.FIRST_MAP_VERSION_MAX"),
        *("records.ATTACHED", "records.RECOVERING", "records.FROZEN", "records.TERMINATED", "nodes.FORMER_CLUSTER"),
        *("sessions._FIELD_COUNT", "snapshot.NODE_FIELDS", "election.BOOTSTRAP_*"),
        *("losses.EMPTY_BYTES_MAX", "nodes.UNTIL_RENEWED"),
        *("references._ONLY_KEPT", "last_values.FORMAT", "last_values._DIGEST_BYTES", "last_values._FRAME_BYTES_MAX"),
    ),
    "It limits the size of one value, and no queue or batch.": (
        *("*PROBLEM_CHARS_MAX", "DETAIL_CHARS_MAX", "TOKEN_BYTES_MAX", "WORKER_LINE_BYTES_MAX"),
        *("SNAPSHOT_INDEX_MAX", "TERM_LEAP_MAX", "snapshot.VERSION_MAX", "INCARNATION_MAX"),
        *("ARRAY_ITEMS_MAX", "RENEWAL_GROUP_BYTES_MAX", "WORKER_SKIPPED_BYTES_MAX"),
    ),
    "It counts attempts, or sets a pace.": (
        *("*_TRIES", "REFUSED_TIMES", "REFUSED_MAX", "REOPENS_MAX", "ORDINARY_FAILURES", "DOUBLINGS_MAX"),
        *("CHECKS_PER_STALL", "HEARTBEATS_PER_LEASE", "JOIN_WAIT_LEASES", "WORKER_ASKS_PER_DEADLINE", "answer_times.*"),
        *("sweep.RETRY_SLOTS", "sweep.HELD_SLOTS", "persistence.*_FACTOR", "EARLY_DIVISOR", "EXTRA_LOG_BYTES_MIN"),
        *("CALL_WAITS_FOR_RELEASES", "STAND_BACK_TIMEOUTS"),
        "leader.EXTRA_SWEEPS_MAX",
        "raft.pacing.*",
        "unreferenced.CHECKS_MAX",
        *("WINDOW_IN_TURN_MIN", "release_window.GROWTH_MAX", "release_window.FEW_MAX", "SLOW_RELEASES_KEPT"),
    ),
    "The simulator does not run this code.": (
        *("node.http.*", "transport.*", "limits.api_*", "callback_threads.*", "pinned_disk.*", "FILE_THREADS_MAX"),
        *("health_port.*", "audit.retention.*", "audit.gzip_blocks.*", "NOTICE_THREADS_MAX"),
    ),
    "It is the threshold of a warning, which refuses nothing.": ("inodes.*", "audit.growth.*", "LOSSES_NAMED_MAX"),
    "It only shortens a report.": ("WORKER_PIDS_SHOWN",),
    "It limits a tool that reads files, and not the node.": (
        *("audit.verify.*", "audit.search.*", "audit.heads.*", "audit.read.*", "audit.backwards.*"),
        *("audit.lines.LINE_BYTES_MAX", "audit.lines.BRACKETS_MAX", "storage.inspect.*"),
    ),
    "The plan sets it, or another limit on the same queue.": (
        *("KEEP_ENTRIES", "KEEP_BYTES", "limits.entry_bytes_max", "append_bytes_max"),
        *("limits.send_queue_bytes_max", "limits.inflight_entries_max"),
    ),
    "A guarantee needs it to be large.": (
        "REMEMBERED_OPS_MAX",  # more than the operations that a node may have pending
        "FORMER_INCARNATIONS_MAX",  # more than the processes of a node that may still be running
        "KEPT_SNAPSHOTS",  # one to fall back on
        "RECONNECTS_KEPT",  # more than the sessions that a node reconnects during one call
        "NODES_MAX",  # more than the members
        "ASIDE_JOBS_MAX",  # A node stops when it is reached.
        "last_values.KEPT_BYTES_MAX",  # more than the last values of all sessions
    ),
    "The caller chooses a smaller page.": ("LIST_LIMIT_MAX",),
    "It is the size of a cache, which is fixed on import.": ("gateway_reports.PARSED_MAX", "_MOVES_CACHED"),
}


def constants_of(path):
    """Yield the dotted path of each integer constant that this file defines."""
    name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    values = vars(import_module(name))
    for statement in ast.parse(path.read_text()).body:
        for target in getattr(statement, "targets", None) or [getattr(statement, "target", None)]:
            if isinstance(target, ast.Name) and target.id.isupper() and type(values[target.id]) is int:
                yield f"{name}.{target.id}"


@cache
def all_numbers():
    paths = [path for package in PACKAGES for path in (ROOT / "raftstore" / package).rglob("*.py")]
    paths += [ROOT / "raftstore" / f"{name}.py" for name in (*FILES, "protocol/formats", "protocol/table_limits")]
    settings = [LIMITS + one.name for one in fields(LimitsTable)] + [one.name for one in fields(RaftTiming)]
    return {*settings, *(name for path in paths for name in constants_of(path))}


def matches(name, pattern):
    return fnmatchcase(f".{name}", f"*.{pattern}")


def test_each_limit_is_listed_or_exempt():
    patterns = [pattern for group in EXEMPT.values() for pattern in group]
    missing = sorted(name for name in all_numbers() - LISTED if not any(matches(name, one) for one in patterns))
    assert not missing, "add each to HOST_BOUNDS in jepsen_like/sim/plans/bounds.py, or to EXEMPT with its reason"


def test_no_entry_is_stale():
    patterns = [pattern for group in EXEMPT.values() for pattern in group]
    assert [one for one in patterns if not any(matches(name, one) for name in all_numbers())] == []
    assert {*CONSTANTS, *RAFT_BOUNDS, *HOST_BOUNDS} <= all_numbers()


@pytest.mark.plain
def test_a_small_bound_reaches_the_modules_that_import_it():
    name = "raftstore.core.peer_exchange.HAND_OVERS_MAX"
    user = import_module("raftstore.node.moves.hand_over")
    usual = user.HAND_OVERS_MAX
    with small_bounds({name: 3}):
        assert user.HAND_OVERS_MAX == 3
    assert usual == user.HAND_OVERS_MAX
