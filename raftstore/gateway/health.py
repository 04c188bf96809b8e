"""Whether a gateway can serve clients. An unhealthy one hands its clients over, and the others give it none."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable

from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.installed import DataPath, InstalledClient
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.loops import Loops
from raftstore.gateway.modes.mode import Mode
from raftstore.store.gateway_api import GatewayApi
from raftstore.system.clock import SystemClock

SILENT_CLIENTS = 10  # So many clients that do not answer mean that the gateway is cut off from them ...
SILENT_NS = 5 * 10**9  # ... after this time.
UNREACHABLE_HOLD_NS = 600 * 10**9  # for how long it takes itself for cut off then, unless a client answers
# A data path that is silent for so many checks, or 10 s, is given up if another one is healthy.
STALLED_POLLS_MAX = 100
NEVER_NS = 1 << 63
DATA_PATH = "the data path"  # what the reconciling of all clients is called in the log

log = logging.getLogger("raftstore.gateway")


class GatewayHealth(ABC):
    """What both kinds of gateway tell the other nodes and their operators. Each kind has its own checks."""

    def __init__(self, store: GatewayApi, loops: Loops, deadline: GateDeadline, lifecycle: Lifecycle) -> None:
        self._store = store
        self._loops = loops
        self._deadline = deadline
        self._lifecycle = lifecycle

    @abstractmethod
    def why_data_path_fails(self) -> str | None:
        """Return why the data path cannot be set up or asked, or None."""

    @abstractmethod
    def why_unhealthy(self) -> str | None:
        """Return why the other gateways should give this one no clients, or None."""

    def is_reported(self) -> bool:
        """Return whether the others know if this gateway has a gate. They must before a client passes without one."""
        return self._store.report.is_known(has_gate=self._deadline.has_gate)

    async def publish_report(self) -> None:
        """Tell the other nodes whether this gateway has a gate, and whether it is healthy, unless they know."""
        await self._store.report.publish(has_gate=self._deadline.has_gate, is_healthy=self.why_unhealthy() is None)

    def why_not_serving(self) -> str | None:
        """Return why clients cannot be served here now, or None. Raises Unavailable if the node does not run."""
        report = self._store.report
        is_known_as_healthy = report.is_known(has_gate=self._deadline.has_gate, is_healthy=True)
        if self._lifecycle.failure:
            return f"the gateway has given up: {self._lifecycle.failure}"
        for check in (self.why_data_path_fails, self._store.why_drained, self.why_unhealthy, self._deadline.why_shut):
            if why := check():
                return why
        if not is_known_as_healthy:
            return f"the others do not know yet that it is healthy{report.why_unpublished}"
        return None


class DataPathHealth(GatewayHealth):
    """The health of a `Gateway`, judged by its data path, its disk and the answers of its clients."""

    def __init__(
        self,
        store: GatewayApi,
        data_path: DataPath,
        mode: Mode,
        loops: Loops,
        deadline: GateDeadline,
        lifecycle: Lifecycle,
    ) -> None:
        super().__init__(store, loops, deadline, lifecycle)
        self._node_id = store.node.node_id
        self._data_path = data_path
        self._mode = mode
        self.problem: str | None = None  # what the last check has found
        self.warnings: list[str] = []
        self._ready_ns = NEVER_NS  # from when on this gateway could serve every client. Before, it waits for a lease.
        self._stalled_polls = 0  # how many checks have passed since the data path last answered
        self._answer_ns = 0  # when a client last answered a handshake initiation
        self._unreachable_until_ns = 0

    def why_unhealthy(self) -> str | None:
        """Return why the other gateways should give this one no clients, or None."""
        if SystemClock.now_ns() < self._ready_ns:
            return "the gateway has just started, and waits for the lease of whoever served its clients before"
        return self.problem

    def why_data_path_fails(self) -> str | None:
        """Return why the data path cannot be set up or asked, or None."""
        if error := self._loops.last_errors.get(DATA_PATH):
            return f"its data path fails: {error}"
        if self._stalled_polls > STALLED_POLLS_MAX:
            return "its data path does not answer"
        return self._mode.why_not_serving()

    def ready_by(self, ready_ns: int) -> None:
        """Take note that all leases from before this gateway's start have ended by this time."""
        self._ready_ns = min(self._ready_ns, ready_ns)

    def excuse_stall(self) -> None:
        """Take note that the data path owes no answer now."""
        self._stalled_polls = 0

    def note_poll(self, clients: Iterable[InstalledClient]) -> None:
        """Take note that the data path has answered, and see whether the clients answer their handshake initiations."""
        now_ns = SystemClock.now_ns()
        self.excuse_stall()
        awaited = [client for client in clients if client.handshake_started_ns]
        for client in awaited:
            if client.remote is not None:
                client.notes["silent_s"] = (now_ns - client.silent_ns) // 10**9
                client.handshake_started_ns = 0
                self._unreachable_until_ns = 0
                self._answer_ns = now_ns
        silent = [client for client in awaited if self._answer_ns < client.handshake_started_ns <= now_ns - SILENT_NS]
        if len(silent) >= SILENT_CLIENTS and self._mode.reaches_all:
            self._unreachable_until_ns = now_ns + UNREACHABLE_HOLD_NS

    def check(self) -> bool:
        """Look for a problem, and return whether `problem` has changed. Give up if the data path hangs."""
        self._stalled_polls += 1  # This counts checks and not time, because the whole process may have been stopped.
        if self._stalled_polls > STALLED_POLLS_MAX and self._store.healthy_others().weights:
            self._lifecycle.give_up("the data path does not answer, and other gateways are well")
        problem = self._data_path.problem() or self._mode.problem() or self._store.disk_problem()
        if problem is None and SystemClock.now_ns() < self._unreachable_until_ns:
            problem = "no client answers"
        if problem == self.problem:
            return False
        if problem is None:
            log.info("%s is healthy again", self._node_id)
        else:
            log.warning("%s is unhealthy: %s", self._node_id, problem)
        self.problem = problem
        return True

    async def note_warnings(self) -> None:
        """Ask the data path for its warnings, and log those that have come or gone."""
        former = self.warnings
        self.warnings = [*self._data_path.warnings(), *self._mode.warnings()]
        for warning in self.warnings:
            if warning not in former:
                log.warning("%s: %s", self._node_id, warning)
        for warning in former:
            if warning not in self.warnings:
                log.info("%s no longer warns: %s", self._node_id, warning)
