"""Defects in the gateway. They need `--workload gateway`, in which the nodes are real gateways."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import ANY

from jepsen_like.sim.defects import Defect, attribute
from raftstore.gate import Gate
from raftstore.gateway.client_table import ClientTable
from raftstore.gateway.engine import Engine
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.sessions import GatewaySessions
from raftstore.store.node.takeover import Takeovers


def _opens_always(original: Any) -> Any:
    """The gate opens, although another gateway may serve clients that are still in the data path."""

    async def look(self: Any) -> None:
        await original(self)
        gate = self.deadline.gate
        if not self.lifecycle.is_stopping:
            gate.open_until(max(self.node.lease_until_ns, gate.deadline_ns))

    return look


def _forgets_its_former_process(original: Any) -> Any:
    """A gateway waits for the leases of the others only. A former process of the same node may still serve clients."""

    def end_of_all(self: Any, leases: Any) -> Any:
        others = {node_id: lease for node_id, lease in leases.by_node.items() if node_id != self._store.node.node_id}
        return original(self, leases._replace(by_node=others))

    return end_of_all


async def _leaves_the_gate_open(self: Any) -> None:
    """The node says goodbye, so others take over at once. But the gate is open until the end of the last lease."""
    self._loops.cancel()
    self.is_stopping = True
    self._store.allow_goodbye()
    await self._node.stop()


def _trusts_the_living(self: Any) -> bool:
    """A living gateway without a gate counts as one that has released its former clients. But its kernel may hang."""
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
        "A gateway does not wait for the lease of its own former process, which may run on another machine.",
        "two_gateways",
        attribute(ClientTable, "_end_of_all", _forgets_its_former_process),
    ),
    "gate-opened-without-proof": Defect(
        "The gate opens although clients of other gateways are still in the data path.",
        "two_gateways",
        attribute(Engine, "check_gate", _opens_always),
    ),
    "goodbye-with-an-open-gate": Defect(
        "A gateway shuts down gracefully, and its gate stays open.",
        "two_gateways",
        attribute(Lifecycle, "_shut_down", lambda _: _leaves_the_gate_open),
    ),
    "living-gateway-trusted": Defect(
        "Nobody waits until a living gateway without a gate has released a removed client.",
        "two_gateways",
        attribute(ClientTable, "all_have_released", lambda _: _trusts_the_living),
    ),
    "nobody-takes-over": Defect(
        "The sessions of a lost node wait, although the others should take them over by themselves.",
        "liveness",
        attribute(Takeovers, "tick", lambda _: lambda self: None),
    ),
    "refused-client-stays": Defect(
        "A gateway keeps a client that it can never serve.",
        "liveness",
        attribute(GatewaySessions, "pass_on", lambda _: _keeps),
    ),
    "served-under-two-names": Defect(
        "A client with a new name is served before the gateway that knew the old one has stopped.",
        "two_gateways",
        attribute(ClientTable, "is_settled", lambda _: lambda self, session_id: True),
    ),
    "start-overlaps-release": Defect(
        "A client is put into the data path while it is being removed there.",
        "two_gateways",
        attribute(GatewaySessions, "lock", lambda _: lambda self, session_id: asyncio.Lock()),
    ),
}
