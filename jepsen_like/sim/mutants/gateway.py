"""Defects in the gateway. They require `--workload gateway`, in which the nodes are real gateways."""

import asyncio
from typing import Any
from unittest.mock import ANY

from jepsen_like.sim.patching import Defect, attribute
from raftstore.gate import Gate
from raftstore.gateway.client_table import ClientTable
from raftstore.gateway.engine import Engine
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.sessions import GatewaySessions
from raftstore.node.moves.takeover import Takeovers


def _opens_always(original: Any) -> Any:
    """The gate opens even though another gateway may serve clients that are still in the data path."""

    async def check_gate(self: Any) -> None:
        await original(self)
        gate = self.deadline.gate
        if not self.lifecycle.is_stopping:
            gate.open_until(max(self.node.lease_until_ns, gate.deadline_ns))

    return check_gate


def _forgets_its_previous_process(original: Any) -> Any:
    """A gateway waits only for other nodes' leases, although its own previous process may still serve clients."""

    def end_of_all(self: Any, leases: Any) -> Any:
        others = {node_id: lease for node_id, lease in leases.by_node.items() if node_id != self._store.node.node_id}
        return original(self, leases._replace(by_node=others))

    return end_of_all


async def _leaves_the_gate_open(self: Any) -> None:
    """The node leaves, so others take over immediately, but the gate stays open until the last lease expires."""
    self._loops.cancel()
    self.is_stopping = True
    self._store.allow_leave()
    await self._node.stop()


def _trusts_the_living(self: Any) -> bool:
    """A live gateway without a gate is assumed to have released its old clients, although its kernel may hang."""
    return None not in self.unstoppable_gateways().values()


async def _keeps(self: Any, session: Any) -> bool:
    """A gateway keeps a client that it can never serve."""
    return False


GATEWAY_MUTANTS: dict[str, Defect] = {
    "clients-of-a-former-table-stay": Defect(
        "A restarted gateway keeps the clients that it finds, although the table has changed since.",
        "two_gateways",
        attribute(Gate, "version", lambda _: ANY),
    ),
    "former-gateway-forgotten": Defect(
        "A gateway does not wait for the lease of its previous process, which may be running on another machine.",
        "two_gateways",
        attribute(ClientTable, "_end_of_all", _forgets_its_previous_process),
    ),
    "gate-opened-without-proof": Defect(
        "The gate opens although clients of other gateways are still in the data path.",
        "two_gateways",
        attribute(Engine, "check_gate", _opens_always),
    ),
    "goodbye-with-an-open-gate": Defect(
        "A gateway shuts down gracefully but leaves its gate open.",
        "two_gateways",
        attribute(Lifecycle, "_shut_down", lambda _: _leaves_the_gate_open),
    ),
    "living-gateway-trusted": Defect(
        "The cluster does not wait for a live gateway without a gate to release a removed client.",
        "two_gateways",
        attribute(ClientTable, "all_have_released", lambda _: _trusts_the_living),
    ),
    "nobody-takes-over": Defect(
        "The sessions of a lost node are never taken over, although takeover is automatic.",
        "unserved",
        attribute(Takeovers, "tick", lambda _: lambda self: None),
    ),
    "refused-client-stays": Defect(
        "A gateway keeps a client that it can never serve.",
        "liveness",
        attribute(GatewaySessions, "pass_on", lambda _: _keeps),
    ),
    "served-under-two-names": Defect(
        "A renamed client is served before the gateway that served it under the old name has stopped.",
        "two_gateways",
        attribute(ClientTable, "is_settled", lambda _: lambda self, session_id: True),
    ),
    "start-overlaps-release": Defect(
        "A client is added to the data path while it is being removed from it.",
        "two_gateways",
        attribute(GatewaySessions, "lock", lambda _: lambda self, session_id: asyncio.Lock()),
    ),
}
