"""`GET /metrics` exposes the node's status and the API's own counters in the Prometheus format.

The node keeps its own counters, and is queried only during a scrape. A new counter in `Node.status()` appears here
automatically. Names follow the Prometheus conventions: they start with `raftstore_` and end with the base unit, or with
`_total` for a counter.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import cast

from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from raftstore.node.http.gateway_metrics import gateway_metrics, one_of
from raftstore.protocol.event_kinds import severity_of
from raftstore.status import HistogramStatus, PeerStatus, Status

ROLES = ("leader", "follower", "candidate", "learner", "new")

# For each metric: its key in `Node.status()`, its name, its help text, and the factor that converts to the base unit.
_GAUGES: tuple[tuple[str, str, str, float], ...] = (
    ("term", "raftstore_term", "Current Raft term of this node", 1),
    ("commit_index", "raftstore_commit_index", "Last log index that this node knows to be committed", 1),
    ("applied_index", "raftstore_applied_index", "Last log index that this node has applied", 1),
    ("last_index", "raftstore_last_index", "Last index of this node's log", 1),
    ("quorum", "raftstore_quorum", "1 if this node has a leader with a majority, otherwise 0", 1),
    ("ready", "raftstore_ready", "1 if this node and its gateway can serve, otherwise 0. Always 0 on a witness", 1),
    ("is_witness", "raftstore_witness", "1 if this node only votes and never has a lease, otherwise 0", 1),
    ("lease_remaining_ms", "raftstore_lease_remaining_seconds", "Time until this node's lease expires", 0.001),
    ("cluster_time_ms", "raftstore_cluster_time_seconds", "Time since the bootstrap, not the time of day", 0.001),
    ("wall_ms", "raftstore_clock_timestamp_seconds", "Unix time on this node's machine", 0.001),
    ("last_fenced_ms", "raftstore_last_fenced_timestamp_seconds", "When this node was last fenced", 0.001),
    ("sessions_owned", "raftstore_sessions_owned", "Sessions for which this node may act", 1),
    ("sessions_unserved", "raftstore_sessions_unserved", "Sessions that are bound here but not being served", 1),
    ("workers_connected", "raftstore_workers_connected", "Worker processes connected to this node", 1),
    ("sessions_total", "raftstore_sessions", "Sessions in the cluster, including ended ones", 1),
    ("sessions_ended", "raftstore_tombstones", "Ended sessions that the cluster remembers", 1),
    ("sessions_max", "raftstore_sessions_max", "Maximum number of sessions, including ended ones", 1),
    ("floor", "raftstore_floor", "Highest version among all forgotten sessions", 1),
    ("certificate_end_ms", "raftstore_certificate_end_timestamp_seconds", "When the certificate expires", 0.001),
    ("certificate_renew_ms", "raftstore_certificate_renew_timestamp_seconds", "When to renew the certificate", 0.001),
    ("event_seq", "raftstore_audit_events", "The number of the newest audit event", 1),
)
# The status lists these as counters, but they can decrease.
_LEVELS: Mapping[str, tuple[str, str]] = {
    "pending_ops": ("raftstore_pending_ops", "Operations of this node that are still pending"),
    "storage_backlog_bytes": ("raftstore_storage_backlog_bytes", "Bytes waiting to be synced to disk"),
    "disk_free_bytes": ("raftstore_disk_free_bytes", "Free space on the disk that holds the log"),
    "audit_backlog": ("raftstore_audit_backlog_events", "Audit events that are not on disk yet"),
    "audit_room_bytes": ("raftstore_audit_room_bytes", "Free space on the audit disk, above the node's reserve"),
    "audit_growth_bytes": ("raftstore_audit_growth_bytes", "Space that the audit trail should take in the next week"),
    "audit_durable_number": ("raftstore_audit_durable_event", "Number of the last audit event on disk"),
}
_PEER_GAUGES: tuple[tuple[str, str, str, float], ...] = (
    ("connected", "raftstore_peer_connected", "1 if this node is connected to the peer, otherwise 0", 1),
    ("match_index", "raftstore_peer_match_index", "Last log index that the peer has (leader only)", 1),
    ("lag", "raftstore_peer_lag_entries", "Log entries that the peer does not have yet (leader only)", 1),
    ("last_contact_ms", "raftstore_peer_last_contact_seconds", "Time since the last message from the peer", 0.001),
)
# The key of a counter or a histogram is its name and its label values, such as "ops:create:committed". These are the
# label names.
_LABELS: Mapping[str, tuple[str, ...]] = {
    "ops": ("op", "outcome"),
    "refused": ("reason",),
    "event": ("kind",),
    "link": ("event",),
    "handles_ended": ("reason",),
    "host_call_seconds": ("call", "outcome"),
}
_COUNTERS: Mapping[str, str] = {
    "ops": "Completed operations of this node, by op and outcome",
    "refused": "Operations that this node refused without proposing them, by reason",
    "event": "Security events, by kind",
    "link": "Peer connection events, by event",
    "handles_ended": "Handles that have ended, by reason. A program's own reasons count as `other`",
    "fenced_sessions": "Sessions that this node was forced to stop serving",
    "workers_lost": "Number of times a worker process lost its sessions because it died or missed its deadline",
    "batches": "Log entries with operations that this node has proposed as the leader",
    "batched_ops": "Operations in the entries that this node has proposed as the leader",
    "messages_dropped": "Raft messages that were dropped because too many were waiting for the disk",
    "snapshots_installed": "Snapshots that this node has received from a leader and installed",
    "snapshots_written": "Snapshots that this node has written",
    "storage_jobs": "Jobs that this node has submitted to its storage threads",
}
_HISTOGRAMS: Mapping[str, str] = {
    "op_latency_seconds": "Time from submitting an operation to its result",
    "log_sync_seconds": "Time from appending log entries until they are on disk",
    "host_call_seconds": "Time that `login`, `get`, `reconnect` and `end` take on hosts, by call and outcome",
}


def _gauges(status: Mapping[str, object]) -> Iterator[Metric]:
    for key, name, text, factor in _GAUGES:
        if isinstance(value := status.get(key), int | float):
            yield GaugeMetricFamily(name, text, value=value * factor)
    info = GaugeMetricFamily("raftstore_node_info", "Identity of this node", labels=["cluster", "node", "incarnation"])
    info.add_metric([str(status[key]) for key in ("cluster", "node", "incarnation")], 1)
    yield info


def _identity(status: Status) -> Iterator[Metric]:
    """Yield the metrics that name the release and the cluster.

    These are not labels of `raftstore_node_info`, because its series would change whenever they do.
    """
    release = GaugeMetricFamily("raftstore_release_info", "The release that this node runs", labels=["release"])
    release.add_metric([status["release"]], 1)
    yield release
    if status["cluster_id"] and status["strategy"] != "sticky":  # Each sticky node has its own cluster id.
        cluster = GaugeMetricFamily("raftstore_cluster_info", "The id of this node's cluster", labels=["cluster_id"])
        cluster.add_metric([status["cluster_id"]], 1)
        yield cluster


def _worker_group(status: Status) -> Metric:
    text = "1 if this node cannot admit its worker_group, otherwise 0"
    is_refused = status["worker_group_problem"] is not None
    return GaugeMetricFamily("raftstore_worker_group_refused", text, value=float(is_refused))


def _audit(status: Status) -> Metric:
    text = "1 if an audit file of this node was lost, or none can be written, otherwise 0"
    return GaugeMetricFamily("raftstore_audit_incomplete", text, value=float(status["audit_problem"] is not None))


def _due_callers(status: Status) -> Metric:
    text = "When the certificate of a caller expires. Only for recent callers whose certificates are due for renewal"
    metric = GaugeMetricFamily("raftstore_caller_certificate_end_timestamp_seconds", text, labels=["caller", "role"])
    for caller in status.get("due_callers", ()):
        metric.add_metric([caller["name"], caller["role"]], caller["end_ms"] / 1_000)
    return metric


def _duplicates(status: Status) -> Metric:
    text = "Members whose ids a second process has recently claimed at this node"
    return GaugeMetricFamily("raftstore_duplicate_nodes", text, value=len(status["duplicates"]))


def _full_tables(status: Status) -> Metric:
    """Every node reports this, because a gateway with a full table may accept no scrape."""
    text = "Sessions of each gateway whose conntrack table is full. Every node with a majority reports the same"
    metric = GaugeMetricFamily("raftstore_conntrack_full_sessions", text, labels=["owner"])
    for lease in status["nodes"]:
        if lease["node"] in status["conntrack_full"]:
            metric.add_metric([lease["node"]], lease["sessions"])
    return metric


def _leases(status: Status) -> Iterator[Metric]:
    """Yield the metrics for drains and leases.

    Without a majority, the node's view of other nodes' leases may be stale.
    """
    leases = status["nodes"]
    is_draining = any(lease["draining"] for lease in leases if lease["node"] == status["node"])
    yield GaugeMetricFamily("raftstore_draining", "1 if this node is drained, otherwise 0", value=float(is_draining))
    text = "Sessions whose owner has no lease, by owner. Every node with a majority reports the same value"
    waiting = GaugeMetricFamily("raftstore_sessions_waiting", text, labels=["owner"])
    for lease in leases if status["quorum"] else ():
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
    """Return the metric for the time of each kind's last event.

    A counter does not record when it increased, so after a gap in scraping an old event would look new.
    """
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


def _histograms(histograms: Mapping[str, HistogramStatus]) -> Iterator[Metric]:
    """Each value has one count per bound, plus one for all values above the last bound. Names end with the unit."""
    families: dict[str, HistogramMetricFamily] = {}
    for key, value in sorted(histograms.items()):
        name, *labels = key.split(":")
        if name not in families:
            text = _HISTOGRAMS.get(name, f"Distribution of {name.replace('_', ' ')}")
            families[name] = HistogramMetricFamily(f"raftstore_{name}", text, labels=_LABELS.get(name, ()))
        bounds = [*map(repr, value["le"]), "+Inf"]
        families[name].add_metric(labels, list(zip(bounds, accumulate(value["counts"]), strict=True)), value["sum"])
    yield from families.values()


def status_metrics(status: Status) -> Iterator[Metric]:
    """Yield the metrics of a node's status.

    A value that the node does not know is omitted, because reporting 0 could trigger a false alert.
    """
    yield from _gauges(status)
    yield from _identity(status)
    yield one_of("raftstore_role", "1 for the node's current role", "role", ROLES, status["role"])
    yield from _leases(status)
    yield _worker_group(status)
    yield _audit(status)
    yield _due_callers(status)
    yield _duplicates(status)
    yield _full_tables(status)
    yield from _peers(status["peers"])
    yield from gateway_metrics(status)
    yield from _counters(status["counters"])
    yield _event_times(status["last_event_ms"])
    yield from _histograms(status["histograms"])


def up_metric(is_up: bool) -> Metric:
    """Return the counterpart of Prometheus's `up` for a node whose program responds to scrapes without it."""
    text = "1 if the node is running and responds, otherwise 0. Only `NodeCollector` reports this"
    return GaugeMetricFamily("raftstore_up", text, value=float(is_up))


class ApiMetrics(Collector):
    """The metrics of one node: its status, and the API's own counters.

    Each node has its own registry, because several nodes can run in one process.
    """

    def __init__(self, status: Callable[[], Status]) -> None:
        self._status = status
        self._registry = registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        counter = partial(Counter, registry=registry)
        histogram = partial(Histogram, registry=registry)
        self.requests = counter("raftstore_api_requests", "HTTP requests to the API", ["route", "status"])
        self.seconds = histogram("raftstore_api_request_seconds", "Time from a request to its response")
        self.refused = counter("raftstore_api_connections_refused", "Connections beyond api_connections_max")
        self.strangers = counter("raftstore_api_strangers", "Connection problems before any request", ["event"])

    def collect(self) -> Iterator[Metric]:
        """Read the status once, and turn it into metrics."""
        return status_metrics(self._status())

    def page(self) -> bytes:
        """Return the text that Prometheus scrapes."""
        return generate_latest(self._registry)


def describe_metrics() -> list[Metric]:
    """Return every metric with its type and help text, for the manual. The values are placeholders."""
    status: dict[str, object] = {
        **{key: 0 for key, *_ in _GAUGES},
        "release": "0",
        "cluster": "",
        "cluster_id": "0",
        "strategy": "shared",
        "incarnation": "",
        "role": "leader",
        "peers": [],
        "nodes": [],
        "last_event_ms": {},
        "worker_group_problem": None,
        "audit_problem": None,
        "duplicates": [],
        "conntrack_full": [],
        "fitness": "healthy",
        "doctor": [],
        "probed": {},
        "mode": "floating",
        "node": "",
        "address": {"state": "announced", "home": None, "tried": []},
        "gate_closures": {"count": 0, "total_ms": 0},
        "traffic": {"is_answering": False, "unanswered_clients": 0, "silent_clients": 0},
        "client_counts": {"connected": 0, "disabled": 0},
        "dropped_packets": {},
        "counters": dict.fromkeys((*_LEVELS, *_COUNTERS), 0),
        "histograms": {name: {"le": [], "counts": [0], "sum": 0} for name in _HISTOGRAMS},
    }
    return [up_metric(True), *ApiMetrics(lambda: cast(Status, status))._registry.collect()]
