"""`GET /metrics` shows the node's status and the API's own counts in the format of Prometheus.

The node is asked only when somebody reads the page, and it does its own counting. A new counter in `Node.status()`
appears here without a change. Names follow the practice of Prometheus: they begin with `raftstore_` and end with the
base unit, or with `_total` if the number only grows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import cast

from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from raftstore.compat.api import old_metrics
from raftstore.status import HistogramStatus, PeerStatus, Status
from raftstore.store.admin.gateway_metrics import gateway_metrics, one_of
from raftstore.store.event_kinds import severity_of

ROLES = ("leader", "follower", "candidate", "learner", "new")

# For each metric: the key in `Node.status()`, the name, the explanation, and the factor that gives the base unit.
_GAUGES: tuple[tuple[str, str, str, float], ...] = (
    ("term", "raftstore_term", "Raft term that this node knows", 1),
    ("commit_index", "raftstore_commit_index", "Last log index that this node knows to be committed", 1),
    ("applied_index", "raftstore_applied_index", "Last log index that this node has applied", 1),
    ("last_index", "raftstore_last_index", "Last index of this node's log", 1),
    ("quorum", "raftstore_quorum", "1 if this node knows a leader with a majority, otherwise 0", 1),
    ("ready", "raftstore_ready", "1 if this node and its gateway can serve, otherwise 0. A witness has 0", 1),
    ("is_witness", "raftstore_witness", "1 if this node only votes and never has a lease, otherwise 0", 1),
    ("lease_remaining_ms", "raftstore_lease_remaining_seconds", "Time until this node's lease ends", 0.001),
    ("cluster_time_ms", "raftstore_cluster_time_seconds", "Time since the bootstrap, not the time of day", 0.001),
    ("wall_ms", "raftstore_clock_timestamp_seconds", "The Unix time on this node's machine", 0.001),
    ("last_fenced_ms", "raftstore_last_fenced_timestamp_seconds", "When this node last lost sessions unasked", 0.001),
    ("sessions_owned", "raftstore_sessions_owned", "Sessions for which this node may act", 1),
    ("sessions_unserved", "raftstore_sessions_unserved", "Sessions that are bound here while nobody acts for them", 1),
    ("workers_connected", "raftstore_workers_connected", "Worker processes that are connected to this node", 1),
    ("sessions_total", "raftstore_sessions", "Sessions of the cluster, including those that have ended", 1),
    ("sessions_ended", "raftstore_tombstones", "Ended sessions that the cluster remembers", 1),
    ("sessions_max", "raftstore_sessions_max", "How many sessions there can be, including those that have ended", 1),
    ("floor", "raftstore_floor", "The greatest version of all sessions that were forgotten", 1),
    ("certificate_end_ms", "raftstore_certificate_end_timestamp_seconds", "When this node needs a new one", 0.001),
    ("certificate_renew_ms", "raftstore_certificate_renew_timestamp_seconds", "When its renewal is due", 0.001),
    ("event_seq", "raftstore_audit_events", "Audit events since the bootstrap", 1),
)
# The status has these among its counters, although they can fall.
_LEVELS: Mapping[str, tuple[str, str]] = {
    "pending_ops": ("raftstore_pending_ops", "Operations of this node that have no answer yet"),
    "storage_backlog_bytes": ("raftstore_storage_backlog_bytes", "Bytes that wait for a sync of the disk"),
    "disk_free_bytes": ("raftstore_disk_free_bytes", "Free space on the disk of the log"),
    "audit_backlog": ("raftstore_audit_backlog_events", "Audit events that are not on disk yet"),
    "audit_durable_number": ("raftstore_audit_durable_event", "Number of the last audit event on disk"),
}
_PEER_GAUGES: tuple[tuple[str, str, str, float], ...] = (
    ("connected", "raftstore_peer_connected", "1 if this node is connected to the peer, otherwise 0", 1),
    ("match_index", "raftstore_peer_match_index", "Last log index that the peer has (only at the leader)", 1),
    ("lag", "raftstore_peer_lag_entries", "Log entries that the peer does not have yet (only at the leader)", 1),
    ("last_contact_ms", "raftstore_peer_last_contact_seconds", "Time since the last message from the peer", 0.001),
)
# The key of a counter holds its name and the values of its labels, such as "ops:create:committed". Here are the names
# of these labels.
_LABELS: Mapping[str, tuple[str, ...]] = {
    "ops": ("op", "outcome"),
    "refused": ("reason",),
    "event": ("kind",),
    "link": ("event",),
}
_COUNTERS: Mapping[str, str] = {
    "ops": "Operations of this node that have an answer, by op and outcome",
    "refused": "Operations that this node refused without proposing them, by reason",
    "event": "Security events, by kind",
    "link": "Events of the connections to peers, by event",
    "fenced_sessions": "Sessions for which this node had to stop acting, although nobody had asked for that",
    "workers_lost": "Times that a worker process has lost its sessions, because it died or missed its deadline",
    "batches": "Log entries with operations that this node has proposed as the leader",
    "batched_ops": "Operations in the entries that this node has proposed as the leader",
    "messages_dropped": "Raft messages that were dropped because too many waited for the disk",
    "snapshots_installed": "Snapshots that this node has received from a leader and installed",
    "snapshots_written": "Snapshots that this node has written",
    "storage_jobs": "Jobs that this node has given to its storage threads",
}
_HISTOGRAMS: Mapping[str, str] = {
    "op_latency_seconds": "Time from the submission of an operation to its answer",
    "log_sync_seconds": "Time from the append of log entries until they are on disk",
}


def _gauges(status: Mapping[str, object]) -> Iterator[Metric]:
    for key, name, text, factor in _GAUGES:
        if isinstance(value := status.get(key), int | float):
            yield GaugeMetricFamily(name, text, value=value * factor)
    info = GaugeMetricFamily("raftstore_node_info", "Which node this is", labels=["cluster", "node", "incarnation"])
    info.add_metric([str(status.get(k, "")) for k in ("cluster", "node", "incarnation")], 1)
    yield info


def _identity(status: Status) -> Iterator[Metric]:
    """These are no labels of `raftstore_node_info`, because its series would change with them."""
    if "release" in status:
        release = GaugeMetricFamily("raftstore_release_info", "The release that this node runs", labels=["release"])
        release.add_metric([status["release"]], 1)
        yield release
    if status.get("cluster_id") and status.get("strategy") != "sticky":  # Each sticky node has an id of its own.
        cluster = GaugeMetricFamily("raftstore_cluster_info", "The id of this node's cluster", labels=["cluster_id"])
        cluster.add_metric([status["cluster_id"]], 1)
        yield cluster


def _leases(status: Status) -> Iterator[Metric]:
    """Without a majority, what the node knows of the others' leases may be stale."""
    leases = status.get("nodes", [])
    is_draining = any(lease["draining"] for lease in leases if lease["node"] == status["node"])
    yield GaugeMetricFamily("raftstore_draining", "1 if this node is drained, otherwise 0", value=float(is_draining))
    text = "Sessions whose owner has no lease, by owner. Each node with a majority tells the same"
    waiting = GaugeMetricFamily("raftstore_sessions_waiting", text, labels=["owner"])
    for lease in leases if status.get("quorum") else ():
        waiting.add_metric([lease["node"]], 0 if lease["live"] else lease["sessions"])
    yield waiting


def _peers(peers: Sequence[PeerStatus]) -> Iterator[Metric]:
    for key, name, text, factor in _PEER_GAUGES:
        metric = GaugeMetricFamily(name, text, labels=["peer"])
        for peer in peers:
            if isinstance(value := peer.get(key), int | float):
                metric.add_metric([peer["node"]], value * factor)
        yield metric


def _event_times(times_ms: Mapping[str, int]) -> Metric:
    """A counter does not say when it grew, so after a gap in the scrapes an old event would look new."""
    text = "When the last event of each kind happened, by this node's clock"
    metric = GaugeMetricFamily("raftstore_last_event_timestamp_seconds", text, labels=["kind", "severity"])
    for kind, wall_ms in times_ms.items():
        metric.add_metric([kind, severity_of(kind).value], wall_ms / 1_000)
    return metric


def _counters(counters: Mapping[str, float]) -> Iterator[Metric]:
    families: dict[str, CounterMetricFamily] = {}
    for key, value in counters.items():
        if key in _LEVELS:
            yield GaugeMetricFamily(*_LEVELS[key], value=value)
            continue
        name, *labels = key.split(":")
        if name not in families:
            text = _COUNTERS.get(name, f"Count of {name.replace('_', ' ')}")
            families[name] = CounterMetricFamily(f"raftstore_{name}", text, labels=_LABELS.get(name, ()))
        families[name].add_metric(labels, value)
    yield from families.values()


def _histogram(name: str, value: HistogramStatus) -> Metric:
    """A histogram from {"le": bounds, "counts": numbers, "sum": sum}.

    The numbers are one for each bound, and one for all values above the last bound. The unit stands at the end of the
    name.
    """
    bounds = [*map(repr, value["le"]), "+Inf"]
    buckets = list(zip(bounds, accumulate(value["counts"]), strict=True))
    text = _HISTOGRAMS.get(name, f"Distribution of {name.replace('_', ' ')}")
    return HistogramMetricFamily(f"raftstore_{name}", text, buckets=buckets, sum_value=value["sum"])


class ApiMetrics(Collector):
    """The metrics page of one node: its status, and what the API itself counts.

    Each node has a registry of its own, because several nodes can run in one process.
    """

    def __init__(self, status: Callable[[], Status]) -> None:
        self._status = status
        self._registry = registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        counter = partial(Counter, registry=registry)
        histogram = partial(Histogram, registry=registry)
        self.requests = counter("raftstore_api_requests", "HTTP requests to the API", ["route", "status"])
        self.seconds = histogram("raftstore_api_request_seconds", "Time from a request to its answer")
        self.refused = counter("raftstore_api_connections_refused", "Callers beyond api_connections_max")
        self.strangers = counter("raftstore_api_strangers", "Problems of callers that sent no request", ["event"])

    def collect(self) -> Iterator[Metric]:
        """Read the status once, and turn it into metrics.

        A value that the status does not have is left out. Shown as 0 it could raise a false alarm.
        """
        status = self._status()
        yield from _gauges(status)
        yield from _identity(status)
        yield one_of("raftstore_role", "1 for the role that the node has", "role", ROLES, status.get("role"))
        yield from _leases(status)
        yield from _peers(status["peers"])
        yield from gateway_metrics(status)
        yield from _counters(status["counters"])
        yield _event_times(status.get("last_event_ms", {}))
        for name, value in sorted(status["histograms"].items()):
            yield _histogram(name, value)
        yield from old_metrics(status)

    def page(self) -> bytes:
        """The text that Prometheus reads."""
        return generate_latest(self._registry)


def describe_metrics() -> list[Metric]:
    """Return every metric with its type and its explanation, for the manual. The values mean nothing."""
    status = {
        **{key: 0 for key, *_ in _GAUGES},
        "release": "0",
        "cluster_id": "0",
        "peers": [],
        "fitness": "healthy",
        "doctor": [],
        "probed": {},
        "mode": "floating",
        "node": "",
        "address": {"state": "announced", "home": None, "tried": []},
        "gate_closures": {"count": 0, "total_ms": 0},
        "traffic": {"is_answering": False, "unanswered_clients": 0},
        "client_counts": {"connected": 0, "disabled": 0},
        "counters": dict.fromkeys((*_LEVELS, *_COUNTERS), 0),
        "histograms": {name: {"le": [], "counts": [0], "sum": 0} for name in _HISTOGRAMS},
    }
    return list(ApiMetrics(lambda: cast(Status, status))._registry.collect())
