"""A cluster of the last release is upgraded while clients roam between workers of both releases.

No client loses a value, and only lasting sessions get a later deadline, with or without a hold of the level.
"""

import itertools
import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from raftstore.members import LEVEL_MAX
from raftstore.testing.child import ChildProcess
from tests.released.api import PATIENCE_S, until
from tests.released.cluster import Cluster
from tests.released.load import Load, stop_and_check
from tests.released.trees import PRESENT, environment, plant

GUEST_TTL_MS = 1_800_000  # It outlasts the test, and is shorter than the default, which a wrong renewal would set.
ORDERLY_ENDS = ("MOVED", "REPLACED", "NODE_STOPPING")  # After a lapse, the next owner need not wait for a last value.
ENDED = ("SESSION_TERMINATED", "SESSION_EXPIRED", "SESSION_NOT_FOUND")
ROAMERS = 2  # threads
PAUSE_S = 0.03  # This leaves the CPU to the nodes.
RENEWS_ANY_KIND = {"if renews(self.holder.keep_alive, record) and extends(": "if extends("}


class Worker:
    """A process that runs programs/visited_worker.py."""

    def __init__(self, cluster, tree, node_id, *, is_new):
        self.name = f"{'new' if is_new else 'released'}-{node_id}"
        self._lock = threading.Lock()
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(PATIENCE_S)
        self._lines = self._socket.makefile("rw")
        command = ["env", "--chdir", cluster.directory, *tree.command("visited_worker.py", node_id)]
        with theirs:
            self._process = ChildProcess(command, log=cluster.log_path(self.name), env=environment(), talk=theirs)

    def ask(self, *request):
        with self._lock:
            print(json.dumps(request), file=self._lines, flush=True)
            return json.loads(self._lines.readline())

    def close(self):
        self._process.kill()
        self._lines.close()
        self._socket.close()


class Client:
    """Logs in, and checks what each further handle of its session begins with."""

    def __init__(self, session_id, worker, ttl_ms):
        self.id = session_id
        self.visits = 0
        self.last_values = 0  # how many had to arrive
        self._is_lasting = ttl_ms is None
        self._counters = itertools.count(1)
        self._worker = worker
        self._last = until(lambda: self._log_in(ttl_ms), f"{session_id} logs in at {worker.name}")

    def _log_in(self, ttl_ms):
        answer = self._worker.ask("login", self.id, ttl_ms)
        return answer.get("is_saved") and answer

    def visit(self, worker):
        now = worker.ask("reconnect", self.id, next(self._counters))
        assert now.get("refusal") not in ENDED, f"{self.id} has lost its session"
        if "refusal" in now:
            return
        reason = now["previous_reason"] if worker is self._worker else self._worker.ask("reason", self.id)["reason"]
        what = f"{self.id} went from {self._worker.name} ({reason}) to {worker.name}"
        self._check_value(now["count"], reason, what)
        is_renewed = now["expires_at_ms"] != self._last["expires_at_ms"]
        assert self._is_lasting or not is_renewed, f"{what}, and its deadline moved"
        assert is_renewed or not self._is_lasting, f"{what}, and was not renewed"
        self._worker, self._last = worker, now
        self.visits += 1

    def _check_value(self, count, reason, what):
        saved, last_value = self._last["count"] + self._last["is_saved"], self._last["count"] + 2
        has_last_value = self._last["is_saved"] and reason in ORDERLY_ENDS  # The save shows that it was live with it.
        self.last_values += has_last_value
        assert (last_value if has_last_value else saved) <= count <= last_value, f"{what}, and lost a value"


class Roaming:
    """Sends each client from worker to worker for as long as the `with` block lasts."""

    def __init__(self, workers):
        self.clients = []
        self._workers = workers
        self._is_over = threading.Event()
        self._pool = ThreadPoolExecutor(ROAMERS)

    def __enter__(self):
        self._roamers = [self._pool.submit(self._roam, number) for number in range(ROAMERS)]
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._pool.shutdown()
        for roamer in self._roamers:
            roamer.result()

    def _roam(self, number):
        while not self._is_over.wait(PAUSE_S):
            for place, client in list(enumerate(self.clients))[number::ROAMERS]:
                client.visit(self._workers[(place + client.visits) % len(self._workers)])

    def add_clients(self, node_id):
        """Let each worker of this node log in one client with a TTL, and one without."""
        for worker, ttl_ms in itertools.product(self._workers, (GUEST_TTL_MS, None)):
            if worker.name.endswith(node_id):
                self.clients.append(Client(f"client-{len(self.clients)}", worker, ttl_ms))

    def wait_for_a_tour(self):
        """Wait until each client has been at each worker once more."""
        goals = {client: client.visits + len(self._workers) for client in self.clients}

        def is_done():
            for roamer in self._roamers:
                if roamer.done():
                    roamer.result()
            return all(client.visits >= goal for client, goal in goals.items())

        until(is_done, "each client has visited each worker")


def upgrade(released, tree):
    with Cluster(released) as cluster, ExitStack() as stack:
        cluster.begin(released)
        old_level = cluster.level()
        workers = [
            stack.enter_context(closing(Worker(cluster, its_tree, node_id, is_new=its_tree is tree)))
            for node_id in cluster.ids
            for its_tree in (released, tree)
        ]
        with Load(cluster) as load, Roaming(workers) as roaming:

            def replace(node_id, hold=None):
                cluster.stop(node_id)
                cluster.start(tree, node_id, hold=hold)
                cluster.wait_ready(*cluster.ids)

            roaming.add_clients("vpn-3")
            roaming.wait_for_a_tour()
            for node_id, hold in (("vpn-3", None), ("vpn-2", None), ("vpn-1", old_level)):
                replace(node_id, hold)
                roaming.add_clients(node_id)
                roaming.wait_for_a_tour()
            assert cluster.level() == old_level

            replace("vpn-1")
            cluster.wait_level(LEVEL_MAX)
            roaming.add_clients("vpn-2")
            roaming.wait_for_a_tour()

        assert all(client.last_values > client.visits // 2 for client in roaming.clients)
        stop_and_check(cluster, load.acknowledged, tree)


def test_an_upgrade_loses_no_value_and_extends_no_deadline(last_release):
    upgrade(last_release, PRESENT)


def test_an_extended_deadline_is_noticed(last_release, tmp_path):
    with pytest.raises(AssertionError, match="its deadline moved"):
        upgrade(last_release, plant(RENEWS_ANY_KIND, tmp_path))
