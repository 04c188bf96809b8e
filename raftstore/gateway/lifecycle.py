"""What all gateways have in common: a node, the gate of its data path, and the order in which both stop.

`Gateway` serves clients of the shared table with a data path of yours, and `Hook` those of any VPN.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from weakref import WeakValueDictionary

from raftstore.errors import InvalidArgument, RaftstoreError, Rejected, Unavailable
from raftstore.gate import FOR_GOOD, Gate, GateError
from raftstore.node.dispatch import RELEASE_MAX_S
from raftstore.node.gateway_reports import GatewayReport, Reporter
from raftstore.node.node import Node
from raftstore.ops import BINDING_TEXT_CHARS_MAX, is_id
from raftstore.routing import Placement
from raftstore.types import Binding, Session

NOWHERE = Binding("gateway", "udp", "none")  # the binding of a client that nobody has heard yet

GUARD_S = 0.1  # how often the deadline of the gate moves
COMPARE_S = 1.0
WELL_FOR_MS = 10_000  # A gateway gets the clients of another one only after it has been well for so long.
REFUSED_BY = "refused-by"  # begins the binding of a client that could not be served by the gateways named after it
REPORT_TRIES = 5  # how often a gateway tries to report about itself before it does something else
RESUME_PAUSES_S = (0.01, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64)  # Together they outlast an election.

log = logging.getLogger("raftstore.gateway")

Step = Callable[[], Awaitable[object]]


async def take_up(node: Node, session: Session, binding: Binding | None) -> Session:
    """Resume a session that was moved here. If the node refuses for the moment, try again, because a client waits.

    A leader that is drained and then stopped causes an election just when its sessions arrive. A refused attempt has no
    effect, and each one names the same version. So the session is resumed only if nothing has happened to it since.
    If `attach` is under way for it here, that goes first, and this returns the session as `attach` has left it.
    """
    async with node._runtime.turns.take(session.session_id):
        now = await node.get(session.session_id, consistency="local")
        if now.epoch == session.epoch and now.state_version > session.state_version:
            return now
        return await _resume(node, session, binding)


async def _resume(node: Node, session: Session, binding: Binding | None) -> Session:
    resume = partial(node.resume, session.session_id, expected_version=session.state_version, binding=binding)
    for pause_s in RESUME_PAUSES_S:
        with contextlib.suppress(Unavailable):
            return await resume()
        await asyncio.sleep(pause_s)
    return await resume()


class GateKeeper(ABC):
    """A node with the gate of its data path. The gate shuts before the node says goodbye."""

    def __init__(self, node: Node, open_gate: Callable[[str], Gate] | None) -> None:
        if not node.may_say_goodbye:  # Two would share the gate, and one could open it while the other one stops.
            raise InvalidArgument("node", "has a gateway already; serve all clients with one")
        self.node = node
        self._runtime = node._runtime
        self.gate: Gate | None = None
        self._open_gate = open_gate
        # What an earlier run has left in the kernel, if this one has no gate. Only `raftstore run` looks for it. A test
        # cluster may have a node of the same name, and must not open the gate of a lost gateway on this machine.
        self.old_gate: Gate | None = None
        self._is_stopping = False
        self._ending: asyncio.Task[None] | None = None
        self._failure = ""
        self._has_failed = asyncio.Event()
        self._run = ""  # the incarnation of the node, as soon as this gateway has reported
        self._clients_done = ""  # see `GatewayReport.clients`
        self._reporter = Reporter(node)
        self._why_untold = ""  # why the last report did not reach the others
        self._loops: list[asyncio.Task[None]] = []
        self._complaints: dict[str, str] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        node.may_say_goodbye = False  # Packets may pass already, because an earlier process has left its data path.
        node.on_release(self._let_go)
        node.why_not_serving = self.why_not_serving

    async def _take_gate(self) -> None:
        """Get the gate. The node must run, because only the holder of its lock may touch the data path."""
        node_id = self.node.node_id
        self.node.table()  # raises Unavailable if the node does not run
        if self._open_gate is None:
            self._reporter.lacks_gate()
            return
        try:
            self.gate = await asyncio.to_thread(self._open_gate, node_id)
        except GateError as problem:
            advice = "Without a gate (--no-gate), others take its clients over only when an operator orders it"
            raise GateError(f"{node_id} cannot be a gateway, because {problem}. {advice}") from None

    def why_not_serving(self) -> str | None:
        """Return why clients cannot be served here now, or None. `/readyz` and `status()` tell it."""
        is_known_as_well = self._is_known(is_well=True)  # This raises Unavailable if the node does not run.
        if self._failure:
            return f"the gateway has given up: {self._failure}"
        if why := self._why_data_path_fails() or self._why_drained() or self._why_not_well() or self._why_gate_shut():
            return why
        return None if is_known_as_well else f"the others do not know yet that it is well{self._why_untold}"

    @property
    def _upkeep(self) -> Node:
        """The node for the gateway's own operations, which it takes even while it refuses callers as overloaded."""
        return self.node._for_upkeep()

    def _why_not_well(self) -> str | None:
        """Return why the other gateways should give this one no clients, or None."""
        return self._disk_problem()

    def _disk_problem(self) -> str | None:
        """Return a problem while the node refuses new sessions because of its disk. It stops if that gets worse."""
        return None if self._runtime.core.why_storage_refuses() is None else "its disk is short of space, or too slow"

    @abstractmethod
    def _why_data_path_fails(self) -> str | None:
        """Return why the data path cannot be set up or asked, or None."""

    def _why_drained(self) -> str | None:
        record = self._runtime.machine.nodes.get(self.node.node_id)
        is_drained = record is not None and record.draining
        return "it is drained, and takes no clients until it is restarted" if is_drained else None

    def _why_gate_shut(self) -> str | None:
        if self.gate is None or self._runtime.clock.now_ns() < self.gate.deadline_ns:
            return None
        return "its gate is shut, and opens when the node has a lease and all clients that it has lost are released"

    def _is_known(self, *, is_well: bool | None = None) -> bool:
        """Whether the others know if this gateway has a gate, and with `is_well` also whether it is well.

        They forget that when an operator orders a failover.
        """
        run, since_ms, had_gate, *_ = GatewayReport.read(self.node.table(), self.node.node_id)
        return (run, had_gate) == (self._run, self.gate is not None) and is_well in (None, since_ms > 0)

    def _well_others(self) -> Placement:
        """Return the gateways that may get clients of this one."""
        return self.node.successors(well_for_ms=WELL_FOR_MS)

    async def _session(self, session_id: str) -> Session | None:
        """Return the session as this node knows it. This never waits."""
        if not is_id(session_id):
            return None  # It is no client, or somebody has written a wrong name into the table.
        try:
            return await self.node.get(session_id, consistency="local")
        except Rejected:
            return None

    async def _pass_on(self, session: Session) -> bool:
        """Move a session that cannot be served here to a gateway that has not tried it. Returns False if none is left.

        The binding names all that have tried, until the client is heard. So nobody gets it twice. This is an ordinary
        move. So the session is released here before anybody else can get it.
        """
        node, session_id, binding = self._upkeep, session.session_id, session.binding or NOWHERE
        first, *tried = binding.transport_id.split(" ")
        tried = sorted({*tried, node.node_id}) if first == REFUSED_BY else [node.node_id]
        left = {n: w for n, w in self._well_others().weights.items() if n not in tried}
        to, names = Placement(left).preferred_node(session_id), " ".join((REFUSED_BY, *tried))
        if to is None or len(names) > BINDING_TEXT_CHARS_MAX:
            return False
        binding = binding._replace(transport_id=names)
        marked = await node.reattach(session_id, expected_version=session.state_version, binding=binding)
        await node.migrate(session_id, expected_version=marked.state_version, to=to)
        return True

    async def _tell_others(self) -> None:
        """Tell the other nodes whether this gateway has a gate, and whether it is well, unless they know."""
        node, is_well, status = self._upkeep, self._why_not_well() is None, self.node.status()
        self._run = status["incarnation"]
        for _ in range(REPORT_TRIES):
            former = GatewayReport.read(node.table(), node.node_id)
            since_ms = former.well_since_ms if self._is_known(is_well=True) else status["cluster_time_ms"]
            report = GatewayReport(self._run, since_ms if is_well else 0, has_gate=self.gate is not None)
            if not report.has_gate:
                report = report._replace(clients=self._clients_done, released_ms=self._reporter.released_ms(former))
            if report == former:
                return
            try:
                await self._reporter.write(report)
            except RaftstoreError as problem:  # Another gateway may be faster.
                self._why_untold = f" ({problem})"

    def _let_pass(self, until_ns: int, version: int = 0) -> None:
        """Move the deadline of the gate, because nothing in the data path belongs to others by this table.

        If this run has no gate, the one of an earlier run opens for good. By then the shared table says that this node
        has no gate. So nobody takes its clients over any more without an operator's order. Those that were taken over
        before are in the data path no more.
        """
        if self.gate is not None:
            self.gate.open_until(max(until_ns, self.gate.deadline_ns), version)
            return
        self._reporter.note_clean(until_ns)
        if self.old_gate is not None and self._is_known() and until_ns:
            self.old_gate.open_until(FOR_GOOD)
            self.old_gate = None

    @abstractmethod
    async def _let_go(self, session: Session) -> None:
        """Return when no packet of the session passes any more, because the node is about to give it up."""

    @abstractmethod
    async def _empty(self) -> None:
        """Return when no packet of anybody passes any more. This is for a data path without a gate."""

    @abstractmethod
    async def close(self) -> None:
        """Close what is open. The node has stopped."""

    async def stop(self, *, drain: bool = False) -> None:
        """Stop the gateway and its node. With `drain` the clients move to other gateways first."""
        if self._ending is None:
            self._ending = asyncio.get_running_loop().create_task(self._leave(drain))
        await asyncio.shield(self._ending)

    async def _leave(self, drain: bool) -> None:
        if drain:
            try:
                await self.node.drain()
            except RaftstoreError as problem:
                log.warning("%s stops, but its clients did not move: %s", self.node.node_id, problem)
        with contextlib.suppress(RaftstoreError):  # While the gate is shut, nobody should have to wait for an election.
            await self.node.transfer_leadership()
        await self._stop()

    async def _stop(self) -> None:
        self._is_stopping = True
        for loop in self._loops:
            loop.cancel()
        try:
            if self.gate is not None:
                self.gate.shut()  # before the node says goodbye, because a release may hang
            else:
                async with asyncio.timeout(RELEASE_MAX_S):
                    await self._empty()
            self.node.may_say_goodbye = True
        except Exception as problem:  # Whatever it is, packets may go on to pass.
            log.warning("%s stops, but clients may be left in its data path: %r", self.node.node_id, problem)
        await self.node.stop()
        await self.close()

    def _fail(self, why: str) -> None:
        """Give up the lease, so that others can take all clients over."""
        if not self._failure:
            log.error("%s stops: %s", self.node.node_id, why)
            self._failure = why
            self._has_failed.set()
            self._ending = self._ending or asyncio.get_running_loop().create_task(self._stop())

    @property
    def has_given_up(self) -> bool:
        """Whether the gateway has stopped because of its data path, and not because its node has failed.

        The node's data is whole then, so a new process may succeed. Ask when `wait_failed` has returned.
        """
        return bool(self._failure)

    def _lock(self, session_id: str) -> asyncio.Lock:
        return self._locks.setdefault(session_id, asyncio.Lock())

    def _repeat(self, what: str, work: Step, pause_s: float) -> None:
        """Do this work again and again, until the gateway stops."""

        async def loop() -> None:
            while True:
                is_done = await self._attempt(what, work)
                await asyncio.sleep(pause_s if is_done else min(pause_s, COMPARE_S))

        self._loops.append(asyncio.get_running_loop().create_task(loop()))

    async def _attempt(self, what: str, work: Step) -> bool:
        """Do this work. If it fails, somebody tries again soon, so a problem is logged only when it is a new one."""
        try:
            await work()
            self._complaints.pop(what, None)
            return True
        except Exception as found:
            problem = str(found) or repr(found)
            if self._complaints.get(what) != problem:
                level = logging.INFO if isinstance(found, Rejected) else logging.WARNING  # Somebody was faster.
                log.log(level, "%s has a problem with %s: %s", self.node.node_id, what, problem)
            self._complaints[what] = problem
            return False

    async def wait_failed(self) -> str:
        """Return when the gateway or its node has stopped serving for good, and say why."""
        node, own = map(asyncio.ensure_future, (self.node.wait_failed(), self._has_failed.wait()))
        try:
            await asyncio.wait((node, own), return_when=asyncio.FIRST_COMPLETED)
            return self._failure or str(node.result())
        finally:
            node.cancel()
            own.cancel()
