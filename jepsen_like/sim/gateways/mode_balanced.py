"""Gateways in the `balanced` mode behind a load balancer, and the checks for that mode.

- A gateway fetches a client only with a proof: a handshake with that key that its device reported recently, and since
  which it has not started serving the client.
- It initiates a handshake with a client at most once per epoch every 15 s. It neither initiates handshakes nor fetches
  while it is unhealthy or drained.
- A drained gateway fails the health check. In calm runs, its drain never pushes away a client whose tunnel works there.
"""

from collections.abc import Hashable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.balancer import SimBalancer
from jepsen_like.sim.gateways.modes import FetchingGateway, ModeWatch
from jepsen_like.sim.gateways.tunnels import Habit
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.errors import RaftstoreError
from raftstore.gateway.modes.balanced import Balanced, Heard
from raftstore.node.status import ready
from raftstore.types import Session

PROOF_NS = 10_000 * MS  # or two leases, if that is longer
CALL_PAUSE_NS = 15_000 * MS
RECORDED_NS = 2_000 * MS  # After this long, the cluster knows that a client is active.


class Stamp(NamedTuple):
    """When something happened to the client with this entry, on its gateway's clock."""

    entry: bytes
    at_ns: int
    epoch: int = 0


class BalancedGateway(FetchingGateway):
    """A gateway whose device accepts handshakes from all clients."""

    def __init__(self, watch: BalancedWatch, process: Process) -> None:
        super().__init__(watch, process, lambda context: Balanced(context, self))
        self._proofs: dict[str, Stamp] = {}
        self._unused: dict[str, None] = {}  # clients that have given a proof and have not been served here since
        self._calls: dict[str, Stamp] = {}
        self._awake = watch.awake

    async def listen(self) -> Heard:
        device = self._device
        device.guests = self.clients
        if device.shaken:
            await self._kernel.work()
        shaken = {one: place for one, place in device.shaken.items() if self.clients.get(one.session_id) == one.entry}
        senders = list(device.senders)
        device.shaken, device.senders = {}, {}
        for client in shaken:
            self._proofs[client.session_id] = Stamp(client.entry, self.process.loop.clock())
            self._unused[client.session_id] = None
        return Heard({client.session_id: place for client, place in shaken.items()}, senders)

    async def call(self, session_id: str, remote: str) -> None:
        entry = self.clients[session_id]
        epoch = self.process.core.replica.machine.sessions.get(session_id).epoch
        call, last = Stamp(entry, self.process.loop.clock(), epoch), self._calls.get(session_id)
        if last is not None and (last.entry, last.epoch) == (entry, epoch) and call.at_ns < last.at_ns + CALL_PAUSE_NS:
            self.violation("calls", f"contacts {session_id} again after {(call.at_ns - last.at_ns) // MS} ms")
        if not self.takes_clients:
            self.violation("unfit_fetch", f"initiates a handshake with {session_id} while unhealthy or drained")
        self._calls[session_id] = call
        await self._kernel.work()
        self._tunnels.call(self._device, entry, remote)

    async def carry(self, session: Session, entry: bytes) -> None:
        self._proofs.pop(session.session_id, None)
        await super().carry(session, entry)

    async def release(self, session_id: str) -> None:
        client = self._tunnels.clients.get(self._kernel.peers.get(session_id, b""))
        since = None if client is None or client.habit is not Habit.TALKS else client.served_since
        self._awake[session_id] = since is not None and since < self._world.scheduler.now - RECORDED_NS
        await super().release(session_id)
        self._unused.pop(session_id, None)

    def _has_proof(self, session_id: str) -> bool:
        proof = self._proofs.get(session_id)
        if proof is None or proof.entry != self.clients.get(session_id):
            return False
        lasts_ns = max(PROOF_NS, 2 * self._world.slowest_timing["lease_ttl_ms"] * MS)
        return self.process.loop.clock() <= proof.at_ns + lasts_ns

    def judge_fetch(self, session_id: str) -> None:
        if not self._has_proof(session_id):
            self.violation("without_proof", f"fetches {session_id} without a recent handshake")
        if not self.takes_clients:
            self.violation("unfit_fetch", f"fetches {session_id}, although it is unhealthy or drained")

    def note_fetched(self, session_id: str) -> None:
        self._unused.pop(session_id, None)

    def due_clients(self) -> Iterable[str]:
        """Return the clients to fetch. A new client first waits one lease, starting late if the disk has stalled."""
        return filter(self.engine.table.is_settled, filter(self._has_proof, self._unused))


class BalancedWatch(ModeWatch):
    """Runs the load balancer and checks the gateways behind it."""

    def __init__(self, world: World) -> None:
        self.balancer = SimBalancer(world, self._is_ready)
        super().__init__(world, self.balancer.route)
        self.awake: dict[str, bool] = {}  # whether each client was using its tunnel when it was last released

    def make_gateway(self, process: Process) -> FetchingGateway:
        return BalancedGateway(self, process)

    def _is_ready(self, process: Process) -> bool:
        """Return whether `/readyz` succeeds on this process."""
        gateway = process.served
        assert isinstance(gateway, BalancedGateway)
        checks: list[tuple[str, bool, str]] = []

        def ask() -> None:
            with suppress(RaftstoreError):
                checks.extend(ready(process.runtime, gateway.why_not_serving()))

        process.loop.run(ask)
        is_ready = bool(checks) and all(is_passed for _, is_passed, _ in checks)
        if is_ready and gateway.is_drained:
            gateway.violation("drain", "is drained but still passes the health check")
        return is_ready

    def choice_for(self, entry: bytes) -> tuple[str | None, Hashable]:
        client = self.tunnels.clients.get(entry)
        if client is None:
            return None, object()  # It has only just been added or removed.
        return self.balancer.route(client), (self.balancer.changes, client.place)

    def judge(self, event: dict[str, Any]) -> None:
        session_id, world = event["session_id"], self.world
        is_pushed = event["event"] == "Frozen" and event["reason"] == "DRAIN"
        if is_pushed and world.plan.is_calm and self.awake.get(session_id):
            what = f"{event['owner']} pushes {session_id} away at {world.scheduler.now}"
            world.violation("drain", f"{what}, although its packets still arrive there")
