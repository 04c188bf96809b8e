"""A gateway counts how often and for how long its gate was closed while it had clients."""

import time

import pytest

from raftstore import Gateway, local_cluster
from raftstore.gateway import UserSpaceGate
from raftstore.gateway.deadline import CLOSURES_MAX, CLOSURES_WINDOW_NS, ClosureLog
from raftstore.manage.status.remarks import remarks
from raftstore.node.http.gateway_metrics import gateway_metrics
from raftstore.testing.waiting import until
from tests.support.data_path import TIMING, change, now

MS = 1_000_000


def log_of(*looks):
    """Each poll consists of its time, the gate's deadline, and whether there are clients."""
    closures = ClosureLog("vpn-1")
    for now_ms, deadline_ms, has_clients in looks:
        closures.note(now_ms * MS, deadline_ms * MS, has_clients=has_clients)
    return closures


@pytest.mark.parametrize(
    ("looks", "count", "total_ms"),
    [
        pytest.param([(0, 500, True), (499, 900, True)], 0, 0, id="in time"),
        pytest.param([(0, 500, True), (800, 1_300, True)], 1, 300, id="no look saw it shut"),
        pytest.param([(0, 500, True), (600, 500, True), (700, 500, True), (800, 1_300, True)], 1, 300, id="seen"),
        pytest.param([(0, 500, True), (600, 500, True), (700, 500, True)], 1, 200, id="still shut"),
        pytest.param([(0, 500, True), (600, 700, True), (900, 1_400, True)], 2, 300, id="twice"),
        pytest.param([(0, 500, True), (600, 500, False), (900, 500, False)], 1, 100, id="the clients have left"),
        pytest.param([(0, 500, False), (800, 1_300, True)], 0, 0, id="no clients"),
        pytest.param([(0, 500, True), (100, 0, True), (800, 1_300, True)], 0, 0, id="shut on purpose"),
        pytest.param([(0, 500, True), (600, 0, True), (900, 0, True)], 1, 100, id="it has become a standby"),
        pytest.param([(900, 500, True), (1_000, 1_500, True)], 0, 0, id="the deadline of a previous process"),
    ],
)
def test_what_counts_as_a_closure(looks, count, total_ms):
    summary = log_of(*looks).summary(2_000 * MS)
    assert (summary["count"], summary["total_ms"]) == (count, total_ms)


def test_only_the_last_hour_counts():
    closures = log_of((0, 500, True), (900, 1_000, True), (1_100, 9_000, True))
    assert closures.summary(2_000 * MS) == {"count": 2, "total_ms": 500, "longest_ms": 400, "last_ago_ms": 900}
    assert closures.summary(CLOSURES_WINDOW_NS + 700 * MS)["total_ms"] == 300
    assert closures.summary(CLOSURES_WINDOW_NS + 1_100 * MS) == {
        "count": 0,
        "total_ms": 0,
        "longest_ms": 0,
        "last_ago_ms": None,
    }


def test_the_record_is_bounded():
    closures = log_of(*((2 * look, 2 * look + 1, True) for look in range(CLOSURES_MAX + 10)))
    assert closures.summary(30_000 * MS)["count"] == CLOSURES_MAX


class InProcess(Gateway):
    def __init__(self, node):
        super().__init__(node, gate=UserSpaceGate(node))
        self.peers = set()

    async def carry(self, session, entry):
        self.peers.add(session.session_id)

    async def release(self, session_id):
        self.peers.discard(session_id)

    async def endpoints(self):
        return dict.fromkeys(self.peers)


async def test_a_pause_that_only_the_gate_has_noticed_shows_in_the_status_the_metrics_and_the_log(caplog):
    """The node has its own thread, so it keeps its lease while the gateway's loop is blocked."""
    async with local_cluster(1, timing=TIMING) as nodes, InProcess(nodes["vpn-1"]) as gateway:
        await change(gateway.node, {"client/alice": b"key"})
        await until(lambda: "alice" in gateway.peers and gateway.gate.allows("alice"))
        deadline_ns = gateway.gate.deadline_ns
        await until(lambda: gateway.gate.deadline_ns > deadline_ns)  # A poll has seen alice.
        time.sleep(max(0, gateway.gate.deadline_ns - now()) / 1e9 + 0.2)  # noqa: ASYNC251 - the pause
        await until(lambda: gateway.gate.allows("alice"))
        status = gateway.node.status()
    closures = status["gate_closures"]
    assert closures["longest_ms"] >= 200
    metrics = {metric.name: metric.samples[0].value for metric in gateway_metrics(status) if metric.samples}
    assert metrics["raftstore_gate_closures_last_hour"] == closures["count"]
    assert metrics["raftstore_gate_shut_last_hour_seconds"] == closures["total_ms"] / 1_000
    assert any(remark.endswith("raftstore config set timing busy") for remark in remarks({"vpn-1": status}))
    assert "the gate of vpn-1 was closed for" in caplog.text
