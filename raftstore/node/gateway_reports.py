"""What each gateway tells the others about itself, in an entry of the shared table."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import orjson

from raftstore.types import Table

if TYPE_CHECKING:
    pass

GATEWAYS = "gateway/"  # Each gateway reports about itself in the entry of the shared table with this and its node's id.


class GatewayReport(NamedTuple):
    """What a gateway tells about itself."""

    run: str = ""  # the incarnation of its node
    well_since_ms: int = 0  # in cluster time, or 0 if it cannot serve clients
    has_gate: bool = True  # whether its packets stop when its node has no lease
    clients: str = ""  # without a gate: the sum over the entries of all clients with which its data path agrees

    @classmethod
    def read(cls, table: Table, node_id: str) -> GatewayReport:
        """Return the report of that node. Without one, the node is no gateway, and nothing goes on without it."""
        entry = table.entries.get(GATEWAYS + node_id)
        if entry is None:
            return cls()
        try:
            found = orjson.loads(entry)
            return cls(str(found["run"]), int(found["well_since_ms"]), bool(found["has_gate"]), str(found["clients"]))
        except (KeyError, TypeError, ValueError):  # Anybody may write into the table.
            return cls(has_gate=False)

    @classmethod
    def without_gate(cls, table: Table) -> dict[str, GatewayReport]:
        """Return the reports of all gateways without a gate.

        A report outlasts the removal of its node from the cluster, because the removal does not stop its VPN.
        The report is deleted only when an operator orders the others to take over.
        """
        node_ids = sorted(name.removeprefix(GATEWAYS) for name in table.entries if name.startswith(GATEWAYS))
        return {node_id: report for node_id in node_ids if not (report := cls.read(table, node_id)).has_gate}
