"""A gateway's health. It is used to choose between gateways, and never to stop serving altogether.

An unhealthy gateway hands over its clients, and fails the load balancer's check, only if another gateway is known to be
healthier right now. Otherwise it keeps serving and accepting clients, with a warning. So a check that fails on all
gateways at once does not drop any packets.

**Known to be healthier right now.** Checks take seconds, so gateways notice a shared fault at different times, and a
healthy report may predate the fault. A report of a fault therefore doubles as a question. Each gateway that considers
itself healthier reruns all its checks, and states in its own report which question it has answered. A gateway whose
data path hangs never answers.

**Evidence counts only for the path that it took.** Hearing a client proves that the inbound path works, but says
nothing about forwarding or the internal network. So it overrides only a failed inbound check, and only for the clients
that are already here. `evidence.py` describes what else real clients reveal.
"""

import logging
from abc import ABC, abstractmethod
from functools import partial
from typing import NamedTuple

from raftstore.gateway.checks import Fault, HealthCheck
from raftstore.gateway.data_path import DataPath
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.evidence import ClientEvidence
from raftstore.gateway.installed import InstalledClients
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.loops import COMPARE_S, Loops
from raftstore.gateway.modes.mode import HealthSummary, Mode
from raftstore.gateway.traffic import Traffic
from raftstore.node.gateway_api import DataPathInfo, Fitness, GatewayApi
from raftstore.routing import Placement
from raftstore.status import GatewayStatus
from raftstore.system.clock import SystemClock

# If the data path fails or hangs for this many checks (10 s) and another gateway is healthier, the gateway gives up.
STALLED_POLLS_MAX = 100
NEVER_NS = 1 << 63
NOBODY = Placement({})

# The loops' names in the log
DATA_PATH = "the data path"
REPORT = "its report"
EXAMINATION = "its health checks"

log = logging.getLogger("raftstore.gateway")


class Trouble(NamedTuple):
    """Why a gateway is not healthy."""

    why: str
    serves: Fitness  # its rank for the clients that it already has
    can_change: bool = True  # whether it can install and release clients
    lowest_rank: Fitness = Fitness.HEALTHY  # of all its faults, including those that client traffic overrides
    is_silence: bool = False  # whether client silence is the only reason for that rank

    @classmethod
    def of(cls, fault: Fault, *, is_heard: bool) -> Trouble:
        """Return what a fault means for the clients that are here, given whether one of them is heard."""
        is_excused = fault.is_way_in and is_heard
        return cls(fault.why, Fitness.HEALTHY if is_excused else fault.rank)

    @property
    def fitness(self) -> Fitness:
        """Its rank for new clients."""
        return min(self.serves, self.lowest_rank) if self.can_change else Fitness.UNABLE


class GatewayHealth(ABC):
    """The health reporting that both kinds of gateway share. Each kind has its own checks."""

    def __init__(self, store: GatewayApi, loops: Loops, deadline: GateDeadline, lifecycle: Lifecycle) -> None:
        self._store = store
        self._node_id = store.node.node_id
        self._loops = loops
        self._deadline = deadline
        self._lifecycle = lifecycle
        self.trouble: Trouble | None = None  # the result of the last check
        self.fitter = NOBODY  # the healthier gateways that should take over this one's clients
        self._answered_ms = 0  # the latest question from another gateway for which all checks were rerun
        self._table_version = -1

    @abstractmethod
    def find_trouble(self) -> Trouble | None:
        """Return the most severe current problem, or None. This does not block."""

    @abstractmethod
    async def examine(self) -> bool:
        """Rerun all slow checks. Returns False if any was inconclusive."""

    def why_waiting(self) -> str | None:
        """Return why this gateway cannot serve every client yet, although nothing is wrong."""
        return None

    @abstractmethod
    def why_refusing(self) -> str | None:
        """Return why no client is served here, whether or not another gateway is healthier."""

    def peer_info(self) -> DataPathInfo:
        """Return what the data path adds to the report."""
        return DataPathInfo()

    def start(self) -> None:
        """Start publishing reports and answering other gateways' questions."""
        self._loops.repeat(REPORT, self._publish_report, COMPARE_S)
        self._loops.repeat(EXAMINATION, self._answer_question, COMPARE_S)

    # --- this gateway and the others ----------------------------------------------------------------------------------
    def check(self) -> bool:
        """Check for problems and for healthier gateways. Returns whether either has changed."""
        previous, previous_fitter = self.trouble, self.fitter
        self.trouble = trouble = self.find_trouble()
        if trouble is None:
            self.fitter = NOBODY
        else:
            if previous is not None and trouble.serves < previous.serves and trouble.fitness == previous.fitness:
                self._store.report.ask_again()  # The others answered when its clients had less reason to leave.
                self._loops.hurry(REPORT)
            self.fitter = self.find_fitter(trouble)
        if trouble is None and previous is not None:
            log.info("%s is healthy again", self._node_id)
        elif trouble is not None and (previous is None or previous.why != trouble.why):
            log.warning("%s is unhealthy: %s", self._node_id, trouble.why)
        if not self._is_report_right():
            self._loops.hurry(REPORT)
        if self._store.node.table().version != self._table_version:
            self._table_version = self._store.node.table().version
            self._loops.hurry(EXAMINATION)
        return trouble != previous or self.fitter.weights != previous_fitter.weights

    def find_fitter(self, trouble: Trouble) -> Placement:
        """Return the gateways that are known to be healthier right now."""
        return self._store.fitter_others(trouble.serves, own=self.fitness())

    def fitness(self) -> Fitness:
        """Return this gateway's rank for new clients."""
        return self.rank()[0]

    def rank(self) -> tuple[Fitness, str | None]:
        """Return the fitness, and why it is not the highest."""
        trouble = self.trouble
        if why := self._lifecycle.why_resigned() or self.why_waiting():
            return Fitness.UNABLE, why
        return (Fitness.HEALTHY, None) if trouble is None else (trouble.fitness, trouble.why)

    def takes_clients(self) -> bool:
        """Return whether this gateway is healthy, or no other is known to be healthier."""
        return self.why_waiting() is None and not self.fitter.weights

    def is_reported(self) -> bool:
        """Return whether the others know if this gateway has a gate. Required before serving clients without one."""
        return self._store.report.is_known(has_gate=self._deadline.has_gate)

    def _is_report_right(self) -> bool:
        return self._store.report.is_known(has_gate=self._deadline.has_gate, fitness=self.fitness())

    async def _publish_report(self) -> None:
        """Publish this gateway's health to the other nodes. This never waits for the data path."""
        if self._store.node.lease_until_ns:
            await self._store.report.publish(
                has_gate=self._deadline.has_gate,
                fitness=self.fitness(),
                is_unhealthy=self.trouble is not None,
                checked_ms=self._answered_ms,
                info=self.peer_info(),
            )

    async def _answer_question(self) -> None:
        asked_ms = self._store.newest_question(self.fitness())
        if asked_ms <= self._answered_ms or not await self.examine():
            return
        if self.find_trouble() == self.trouble:  # Otherwise the answer would go out with a stale fitness.
            self._answered_ms = asked_ms
            self._loops.hurry(REPORT)

    # --- status for operators and load balancers ----------------------------------------------------------------------
    def why_not_serving(self) -> str | None:
        """Return why clients cannot be served here now, or None. Raises Unavailable if the node is not running."""
        is_report_right = self._is_report_right()
        trouble = self.trouble
        if self._lifecycle.failure:
            return f"the gateway has given up: {self._lifecycle.failure}"
        if why := self._lifecycle.why_resigned() or self.why_refusing() or self._store.why_drained():
            return why
        if trouble is not None and not self.takes_clients():
            return trouble.why
        if why := self.why_waiting() or self._deadline.why_shut():
            return why
        if trouble is None and not is_report_right:
            return f"the others do not know yet that it is healthy{self._store.report.why_unpublished}"
        return None

    def status(self) -> GatewayStatus:
        """Return the fitness fields of the node's status. Thread-safe."""
        fitness, why = self.rank()
        return {"fitness": fitness.name.lower(), "trouble": why}

    def own_warnings(self) -> list[str]:
        """Warn about a problem despite which this gateway keeps serving. Thread-safe."""
        trouble = self.trouble
        if trouble is None or self.fitter.weights or self._lifecycle.resignation is not None:
            return []
        if trouble.serves is Fitness.HEALTHY:
            return [f"still serving because client packets arrive, although {trouble.why}"]
        return [f"still serving because no other gateway is known to be healthier, although {trouble.why}"]


class DataPathHealth(GatewayHealth):
    """The health of a `Gateway`, judged by its data path, its disk and its clients' replies."""

    def __init__(
        self,
        store: GatewayApi,
        data_path: DataPath,
        mode: Mode,
        loops: Loops,
        deadline: GateDeadline,
        lifecycle: Lifecycle,
        installed: InstalledClients,
        evidence: ClientEvidence,
    ) -> None:
        super().__init__(store, loops, deadline, lifecycle)
        self._data_path = data_path
        self._mode = mode
        self._installed = installed
        self.evidence = evidence
        self.warnings: list[str] = []
        self._ready_ns = NEVER_NS  # when this gateway can first serve every client. Until then it waits out a lease.
        self._stalled_polls = 0  # how many checks have passed since the data path last responded
        self._polls = HealthCheck(fall=2)  # A single failure may be caused by another program's change.
        self._changes = 0  # how many changes the data path had completed at the last check
        self._fault_count = 0  # of the data path, at the last check

    def why_waiting(self) -> str | None:
        """Report a gateway that has just started."""
        if SystemClock.now_ns() < self._ready_ns or not self._installed.is_known:
            return "the gateway has just started, and is not ready yet"
        return None

    def why_refusing(self) -> str | None:
        """Ask the mode."""
        return self._mode.why_not_serving()

    async def examine(self) -> bool:
        """Rerun the data path's checks."""
        await self._data_path.run_checks(partial(self._loops.once_more, DATA_PATH))
        return not self._polls.failures

    def peer_info(self) -> DataPathInfo:
        """Ask the data path."""
        return self._data_path.peer_info()

    def find_trouble(self) -> Trouble | None:
        """Consider all known problems. Among those of equal rank the first wins, so silence comes last.

        If the data path cannot be modified, its clients most likely still work. So they move to a doubtful gateway only
        if a check fails here too.
        """
        faults = self._data_path.faults()
        is_heard = self.evidence.is_heard()
        found = [Trouble.of(fault, is_heard=is_heard) for fault in faults]
        passes_checks = all(fault.is_way_in for fault in faults)
        if why := self._mode.problem():
            found.append(Trouble(why, Fitness.DOUBTFUL))
        if disk := self._store.disk_problem():
            found.append(Trouble(disk, Fitness.STRAINED))
        if silence := self.evidence.why_cut_off():
            found.append(Trouble(silence, Fitness.DOUBTFUL, is_silence=True))
        if failure := self._why_unchangeable():
            may_pass = self._installed.clients and passes_checks
            found.insert(0, Trouble(failure, Fitness.DOUBTFUL if may_pass else Fitness.UNABLE))
        worst = min(found, key=lambda trouble: trouble.serves, default=None)
        if worst is None:
            return None
        lowest_rank = min((fault.rank for fault in faults), default=Fitness.HEALTHY)
        return worst._replace(can_change=failure is None, lowest_rank=lowest_rank)

    def _excuse_silence_if_fixed(self) -> None:
        """Forget the clients' silence when a fault clears.

        A fault that has cleared may have caused the silence, and the clients may have moved in the meantime.
        """
        previous_count = self._fault_count
        self._fault_count = len(self._data_path.faults())
        if self._fault_count < previous_count:
            self.evidence.excuse()

    def _why_unchangeable(self) -> str | None:
        if self._polls.fault is not None:
            return f"its data path is failing: {self._polls.fault.why}"
        return "its data path does not answer" if self._stalled_polls > STALLED_POLLS_MAX else None

    def check(self) -> bool:
        """Check for problems, and give up if the clients need to move but the data path cannot release them."""
        self._stalled_polls += 1  # Count checks rather than time, because the whole process may have been paused.
        if self._changes != self._installed.changes:
            self._changes = self._installed.changes
            self.note_progress()
        self._excuse_silence_if_fixed()
        if self._data_path.drops_new_connections():
            self.evidence.excuse()
        has_changed = super().check()
        if (why := self.why_give_up()) is not None:
            self._lifecycle.give_up(why)
        return has_changed

    def traffic(self) -> Traffic | None:
        """Return whether clients get replies, or None if that is not measured. Thread-safe."""
        traffic = self._data_path.traffic()
        return traffic and traffic.with_silent(self.evidence.asking)

    def standing(self) -> HealthSummary:
        """Return what the checks, the probes and the clients say about this gateway."""
        trouble = self.trouble
        fails_way_in = any(fault.is_way_in for fault in self._data_path.faults())
        probed = self._data_path.status().get("probed", {})  # It lacks the virtual IP while that step is unknown.
        return HealthSummary(
            has_own_fault=trouble is not None and trouble.serves <= Fitness.DOUBTFUL,
            is_forwarding_disputed=self._data_path.is_forwarding_disputed(),
            fails_probe=fails_way_in or self._data_path.is_disputed(),
            traffic=self.traffic(),
            passes_probes="virtual_ip" in probed and all(result == "passes" for result in probed.values()),
            drops_new_connections=self._data_path.drops_new_connections(),
        )

    def status(self) -> GatewayStatus:
        """Add whether clients get replies. Thread-safe."""
        traffic = self.traffic()
        if traffic is None or self._why_unchangeable() is not None:  # The counters would be out of date.
            return super().status()
        return {**super().status(), "traffic": traffic.status()}

    def why_give_up(self) -> str | None:
        """Return why the clients can reach a healthier gateway only by letting this node's lease expire, or None."""
        if self._stalled_polls <= STALLED_POLLS_MAX or not self.fitter.weights:
            return None
        if self._lifecycle.may_resign and not self._store.would_be_taken_over():
            return None  # No client would be better off.
        return "the data path does not answer, and other gateways are healthy"

    # --- observations of the data path --------------------------------------------------------------------------------
    def ready_by(self, ready_ns: int) -> None:
        """Record the time by which all leases from before this gateway's start have expired."""
        self._ready_ns = min(self._ready_ns, ready_ns)

    def note_progress(self) -> None:
        """Record that the data path has made progress or has nothing pending. A busy data path is not hung."""
        if not self._polls.failures:
            self._stalled_polls = 0

    def note_heard(self) -> None:
        """Record that authenticated packets from a real client have arrived."""
        self.evidence.note_heard()

    def note_failed_poll(self, error: str) -> None:
        """Record that the data path could not be prepared or polled."""
        self._polls.note(error)

    def note_poll(self, begun_ns: int) -> None:
        """Record a successful poll of the data path that started at this time."""
        self._polls.note(None)
        self._stalled_polls = 0
        self.evidence.note_poll(begun_ns)

    async def note_warnings(self) -> None:
        """Evaluate the clients' replies, collect all warnings, and log those that are new or resolved."""
        await self.evidence.review()
        previous = self.warnings
        self.warnings = [*self._data_path.warnings(), *self._mode.warnings(), *self.evidence.warnings()]
        for warning in self.warnings:
            if warning not in previous:
                log.warning("%s: %s", self._node_id, warning)
        for warning in previous:
            if warning not in self.warnings:
                log.info("%s no longer warns: %s", self._node_id, warning)
