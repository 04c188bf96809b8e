"""Defects in the gateway. They need `--workload gateway`, in which the nodes are real gateways."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import ANY

from jepsen_like.sim.defects import Mutant, attribute, patched
from raftstore.gate import Gate
from raftstore.gateway import Gateway
from raftstore.node.takeover import Takeovers


def _opens_always(original: Any) -> Any:
    """The gate opens, although another gateway may serve clients that are still in the data path."""

    async def guard(self: Any) -> None:
        await original(self)
        if not self._is_stopping:
            self.gate.open_until(max(self.node.lease_until_ns, self.gate.deadline_ns))

    return guard


def _forgets_its_former_process(original: Any) -> Any:
    """A gateway waits for the leases of the others only. A former process of the same node may still serve clients."""

    def read_table(self: Any, table: Any) -> None:
        status, node_id = self.node.status(), self.node.node_id
        others = {"nodes": [row for row in status["nodes"] if row["node"] != node_id]}
        with patched(self.node, "status", lambda: status | others):
            original(self, table)

    return read_table


async def _leaves_the_gate_open(self: Any) -> None:
    """The node says goodbye, so others take over at once. But the gate is open until the end of the last lease."""
    for loop in self._loops:
        loop.cancel()
    self._is_stopping = self.node.may_say_goodbye = True
    await self.node.stop()


def _trusts_the_living(self: Any) -> bool:
    """A living gateway without a gate counts as one that has released its former clients. But its kernel may hang."""
    return None not in self._unstoppable_gateways().values()


async def _keeps(self: Any, session: Any) -> bool:
    """A gateway keeps a client that it can never serve."""
    return False


GATEWAY_MUTANTS: dict[str, Mutant] = {
    "clients-of-a-former-table-stay": attribute(Gate, "version", lambda _: ANY),
    "former-gateway-forgotten": attribute(Gateway, "_read_table", _forgets_its_former_process),
    "gate-opened-without-proof": attribute(Gateway, "_guard", _opens_always),
    "goodbye-with-an-open-gate": attribute(Gateway, "_stop", lambda _: _leaves_the_gate_open),
    "living-gateway-trusted": attribute(Gateway, "_knows_all", lambda _: _trusts_the_living),
    "nobody-takes-over": attribute(Takeovers, "tick", lambda _: lambda self: None),
    "refused-client-stays": attribute(Gateway, "_pass_on", lambda _: _keeps),
    "served-under-two-names": attribute(Gateway, "_is_settled", lambda _: lambda self, session_id: True),
    "start-overlaps-release": attribute(Gateway, "_lock", lambda _: lambda self, session_id: asyncio.Lock()),
}
