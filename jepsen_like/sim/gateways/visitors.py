"""Clients of VPNs with a `Hook`. They connect to any gateway, which calls `attach`. Operators move and end them.

A calm run also has residents, which stay connected and reconnect if their VPN drops them. At the end, each of them must
be served by a gateway.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.attaches import Attaches, TrackedCall
from jepsen_like.sim.machine.hooks import SimHook
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.errors import OutcomeUnknown, RaftstoreError, Unavailable
from raftstore.types import Binding, Reason, Table

VISITORS = [f"v{i}" for i in range(4)]
KINDS = (*("connect",) * 10, "migrate", "migrate", "detach", "end", "end", "failover", "order")
TIMEOUTS_MS = (100, 2_000, 5_000)
HANDSHAKES_S = (0, 0.05, 0.3)  # the delay between the result of `attach` and the VPN adding the client
ARRIVE_MS = 2_500
RETURN_EVERY_MS = 1_000
AT_FIRST_GATEWAY = 0.8  # the share of residents that prefer the same gateway
ENDS_APART_MS = 100  # an interval that even the slowest programs can keep up with
ENDS_MAX = 60  # the most sessions ended at that rate


class Visitors(SimLoad):
    """All clients of a run, and their operators."""

    def __init__(self, world: World, attaches: Attaches) -> None:
        super().__init__(world)
        self._attaches = attaches
        self._rng = rng = Random(f"visitors:{world.plan.seed}")
        world.kernels.without_gate = rng.choice((*world.node_ids, *[""] * len(world.node_ids)))  # in half of the runs
        if "abandon" in world.plan.fault_kinds:
            world.kernels.without_gate = world.node_ids[-1]
        self.residents = {  # the preferred gateway of each
            f"c{i}": world.node_ids[0] if rng.random() < AT_FIRST_GATEWAY else rng.choice(world.node_ids)
            for i in range(world.plan.clients)
        }
        self._connecting: dict[str, Process] = {}
        if self.residents:
            world.later(ARRIVE_MS * MS, self._return)

    def do(self, *_call: Any, **_more: Any) -> None:
        """Do nothing: only clients and operators request operations on sessions."""

    def act(self, salt: int) -> None:
        """Have one visitor connect, or one operator act."""
        rng = Random(salt)
        process, name, kind = self.any_node(rng), rng.choice(VISITORS), rng.choice(KINDS)
        if process is None:
            return
        if kind == "connect":
            self.connect(process, name, rng, rng.choice(TIMEOUTS_MS))
        elif kind == "order":
            self._order(process, rng.choice(self.world.machine_list))
        else:
            self.operate(process, kind, name, rng.choice(self.world.node_ids))

    def _begin(self, process: Process, work: Coroutine[Any, Any, None]) -> None:
        self.begun += 1
        process.loop.run(process.loop.create_task, work)

    # --- clients ---------------------------------------------------------------------------------------------
    def connect(self, process: Process, name: str, rng: Random, timeout_ms: int | None = None) -> None:
        """Connect a client to this gateway, if its API is running."""
        if isinstance(process.served, SimHook) and process.served.is_started:
            self._connecting[name] = process
            self._begin(process, self._connect(process, process.served, name, rng, timeout_ms))

    async def _connect(self, process: Process, hook: SimHook, name: str, rng: Random, timeout_ms: int | None) -> None:
        call = self._attaches.begin(process.node_id)
        hook.attempts[call.name] = name  # A release also cancels connection attempts.
        try:
            await self._attach(process, name, call, rng, timeout_ms)
            await asyncio.sleep(rng.choice(HANDSHAKES_S))
            if call.name in hook.attempts:
                hook.kernel.add(name, name.encode())
        except RaftstoreError as refusal:  # The VPN refuses the client.
            if isinstance(refusal, Unavailable) and refusal.reason is Reason.OVERLOADED:
                self._prefer_next(name, process.node_id)
        finally:
            hook.attempts.pop(call.name, None)
            self._connecting.pop(name, None)

    def vanish(self, process: Process, name: str, rng: Random) -> None:
        """End a resident's connection without a detach. It logs in again just when its session is released."""
        assert isinstance(process.served, SimHook)
        del self.residents[name]
        process.machine.kernel.remove(name)
        process.served.at_next_release[name] = partial(self.world.later, 0, self._return_to, process, name, rng)

    def _return_to(self, process: Process, name: str, rng: Random) -> None:
        if process in self.world.serving():
            self.connect(process, name, rng)

    def _prefer_next(self, name: str, full: str) -> None:
        """Move a resident on to the next gateway in its list if its own is full, as real clients do."""
        node_ids = self.world.node_ids
        if self.residents.get(name) == full:
            self.residents[name] = node_ids[(node_ids.index(full) + 1) % len(node_ids)]

    async def _attach(
        self, process: Process, name: str, call: TrackedCall, rng: Random, timeout_ms: int | None
    ) -> None:
        binding, nonce = Binding(call.name, "udp", "198.51.100.7:1194"), rng.choice((None, self.world.scheduler.now))
        try:
            node = process.node.asked_by(call.name)
            await node.attach(name, binding=binding, nonce=nonce, create=True, timeout_ms=timeout_ms)
        except OutcomeUnknown:
            raise
        except RaftstoreError as refusal:
            self._attaches.refused(call, refusal)
            raise

    def _return(self) -> None:
        """Reconnect the residents that no VPN serves, preferably to the owner of their session."""
        world, leader = self.world, self.world.leader()
        for name in self._unserved_residents():
            record = None if leader is None or leader.core is None else leader.core.replica.machine.sessions.get(name)
            is_connecting = name in self._connecting and not self._connecting[name].life.is_dead
            if leader is None or is_connecting or (record is not None and record.target is not None):
                continue
            preferred = world.running(self.residents[name] if record is None else record.owner)
            process = preferred if preferred is not None and self._rng.random() < 0.8 else self.any_node(self._rng)
            if process is not None:
                self.connect(process, name, self._rng)
        if not world.is_ending:
            world.later(RETURN_EVERY_MS * MS, self._return)

    def _unserved_residents(self) -> list[str]:
        kernels = self.world.kernels.all
        return [name for name in self.residents if not any(name in kernel.peers for kernel in kernels)]

    def unserved(self, table: Table) -> list[str]:
        """Describe the unserved residents. Once the run is ending, they stop connecting and need not be served."""
        served = {name for kernel in self.world.kernels.all if kernel.is_open for name in kernel.peers}
        return [
            f"no gateway serves {name}" for name in self.residents if name not in served and not self.world.is_ending
        ]

    # --- operators -------------------------------------------------------------------------------------------
    def operate(self, process: Process, kind: str, name: str, to: str = "") -> None:
        """Ask this node to "migrate" a session to another node, or to "detach", "end" or "failover" it."""
        self._begin(process, self._operate(process, kind, name, to))

    async def _operate(self, process: Process, kind: str, name: str, to: str) -> None:
        node = process.node.asked_by("operator")
        with suppress(RaftstoreError):
            version = (await node.get(name)).state_version
            if kind == "migrate":
                await node.migrate(name, expected_version=version, to=to)
            elif kind == "detach":
                await node.detach(name, expected_version=version)
            elif kind == "failover":  # This is not an operator's order: the owner's VPN has not been stopped.
                await node.failover(name, expected_version=version)
            else:
                await node.terminate(name, expected_version=version, operator=True)

    def _order(self, process: Process, lost: SimMachine) -> None:
        """Stop the VPN of a machine whose node is down, and order the others to take over."""
        if not lost.is_up:
            lost.kernel.peers.clear()
            self.world.steer(process, lambda: process.node.asked_by("operator").failover_all(lost.node_id))

    def remove(self, rng: Random) -> str:
        """End most residents' sessions through any node, either all at once or at a steady rate."""
        names = rng.sample(sorted(self.residents), len(self.residents) * 3 // 4)
        apart_ms = rng.choice((0, ENDS_APART_MS, ENDS_APART_MS))
        names = names[:ENDS_MAX] if apart_ms else names
        for i, name in enumerate(names):
            del self.residents[name]
            self.world.later(i * apart_ms * MS, self._end, name, rng)
        return f"{len(names)} clients, {apart_ms} ms apart"

    def _end(self, name: str, rng: Random) -> None:
        others = [process for process in self.world.serving() if name not in process.machine.kernel.peers]
        if others:
            self.operate(rng.choice(others), "end", name)

    def add(self, count: int) -> None:
        """Add `count` new residents."""
        first = self.world.plan.clients
        self.residents |= {f"c{first + i}": self._rng.choice(self.world.node_ids) for i in range(count)}
