"""Callers that change sessions at all nodes, and the check that nothing acknowledged to them is lost."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.released import audit_files
from tests.released.api import as_value, binding, stored_part, until
from tests.released.comparing import check_same, transitions

CALLERS = ("a", "b")
PAUSE_S = 0.03  # This leaves the CPU to the nodes.
SERVED_MIN = 12  # the requests to one node in a round with one life of each kind


class Load:
    """Takes sessions through their lives for as long as the `with` block lasts."""

    def __init__(self, cluster):
        self.acknowledged = []  # pairs of the node that was asked and the session that it answered with
        self._cluster = cluster
        self._has_values = cluster.level() >= 3
        self._is_over = threading.Event()
        self._pool = ThreadPoolExecutor(len(CALLERS))

    def __enter__(self):
        self._callers = [self._pool.submit(self._call, name) for name in CALLERS]
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._pool.shutdown()
        for caller in self._callers:
            caller.result()

    def wait_served_by_all(self):
        """Wait until each node has acknowledged some more transitions."""
        self.wait_served_by(*self._cluster.ids)

    def wait_served_by(self, *node_ids):
        """Wait until each of these nodes has acknowledged some more transitions."""
        begin = len(self.acknowledged)

        def is_served():
            self._cluster.check_running(*node_ids)
            asked = [node_id for node_id, _ in self.acknowledged[begin:]]
            return all(asked.count(node_id) >= SERVED_MIN for node_id in node_ids)

        until(is_served, "each node acknowledges transitions")

    def _call(self, name):
        ids = self._cluster.ids
        for number in itertools.count():
            if self._is_over.is_set():
                return
            node_id, other = ids[number % len(ids)], ids[(number + 1) % len(ids)]
            endings = [("detach", {}), ("migrate", {"to": other}), ("terminate", {}), ("renew", {"ttl_ms": 900_000})]
            with_value = {"value": as_value(f"key {number}")} if self._has_values and name == CALLERS[0] else {}
            life = [
                ("create", {"binding": binding(number), **with_value}),
                ("reattach", {"binding": binding(number + 1), "nonce": 1}),
                endings[number % len(endings)],
            ]
            self._live(node_id, f"{name}-{number}", life)

    def _live(self, node_id, session_id, life):
        """Run these operations until one fails, as it does while the node is replaced."""
        version = {}
        for verb, arguments in life:
            self._is_over.wait(PAUSE_S)
            answer = self._cluster.api[node_id].call("POST", f"/v1/sessions/{session_id}/{verb}", arguments | version)
            if answer.status != 200:
                return
            session = stored_part(answer.body["session"])
            self.acknowledged.append((node_id, session))
            version = {"expected_version": session["state_version"]}


def check_nothing_lost(cluster, acknowledged):
    """Check that each node has these versions or later ones, and that the audit trails record them."""
    trails = []
    for node_id, api in cluster.api.items():
        sessions = api.sessions()
        trails.append(transitions(api.events()))
        for _, was in acknowledged:
            what = f"the acknowledged version {was['state_version']} of {was['session_id']}"
            now = sessions.get(was["session_id"])
            assert now is not None and now["state_version"] >= was["state_version"], f"{node_id} has lost {what}"
            if now["state_version"] == was["state_version"]:
                check_same(was, now, f"at {node_id}, {what}")
    for _, was in acknowledged:  # A node that has caught up from a snapshot has a gap in its own trail.
        key = was["session_id"], was["state_version"]
        events = [trail[key] for trail in trails if key in trail]
        reported = {(event["owner"], event["epoch"], event["to_state"]) for event in events}
        assert reported == {(was["owner"], was["epoch"], was["state"])}, (
            f"{was} was acknowledged, but trails say {reported}"
        )


def stop_and_check(cluster, acknowledged, tree):
    """Check that nothing is lost, stop all nodes, and verify their logs and audit trails with this tree."""
    check_nothing_lost(cluster, acknowledged)
    cluster.stop(*cluster.ids)
    for node_id in cluster.ids:
        assert "STATE_DIVERGENCE" not in cluster.log(node_id)
    audit_files.verify(cluster, tree)
