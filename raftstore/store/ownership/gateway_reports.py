"""What each gateway tells the others about itself, in an entry of the shared table.

Every replica reads these entries when it applies the log. So reading one never raises, and depends on its bytes alone.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import orjson

from raftstore.errors import InvalidArgument
from raftstore.types import Table

if TYPE_CHECKING:
    from raftstore.store.ownership.machine import StateMachine

GATEWAYS = "gateway/"  # Each gateway reports about itself in the entry of the shared table with this and its node's id.
PARSED_MAX = 256  # how many entries are kept in parsed form


class GatewayReport(NamedTuple):
    """What a gateway tells about itself."""

    run: str = ""  # the incarnation of its node
    well_since_ms: int = 0  # in cluster time, or 0 if it cannot serve clients
    has_gate: bool = True  # whether its packets stop when its node has no lease
    clients: str = ""  # without a gate: the sum over the entries of all clients with which its data path agrees
    # Without a gate, from protocol level 2 on: it has released each of its ended sessions whose fence is before this.
    released_ms: int = 0

    @classmethod
    def read(cls, table: Table, node_id: str) -> GatewayReport:
        """Return the report of that node. Without one, the node is no gateway, and nothing goes on without it.

        A damaged report proves no gate, so it counts as that of a gateway without one.
        """
        entry = table.entries.get(GATEWAYS + node_id)
        if entry is None:
            return cls()
        return _parse(entry) or cls(has_gate=False)

    @classmethod
    def without_gate(cls, table: Table, node_ids: Container[str] = ()) -> dict[str, GatewayReport]:
        """Return the reports of all gateways without a gate. `node_ids` are the nodes that the cluster knows.

        A report outlasts the removal of its node from the cluster, because the removal does not stop its VPN.
        The report is deleted only when an operator orders the others to take over.
        """
        found = entries_without_gate(table).items()
        return {node_id: cls.read(table, node_id) for node_id, entry in found if is_report(node_id, entry, node_ids)}

    @staticmethod
    def run_of(incarnation: int) -> str:
        """Return how a report names that process of a node."""
        return f"{incarnation:016x}"

    def is_from(self, incarnation: int) -> bool:
        """Return whether that process of the node has written the report."""
        return self.run == self.run_of(incarnation)

    def encode(self) -> bytes:
        """Return the entry for the shared table. Without `released_ms` it has the form of protocol level 1."""
        fields = self._asdict()
        if not self.released_ms:
            del fields["released_ms"]
        return orjson.dumps(fields)


def entries_without_gate(table: Table) -> Mapping[str, bytes]:
    """Return the entries under GATEWAYS that prove no gate, by the rest of their names. This reads the whole table."""
    node_ids = sorted(name.removeprefix(GATEWAYS) for name in table.entries if name.startswith(GATEWAYS))
    return {n: table.entries[GATEWAYS + n] for n in node_ids if not GatewayReport.read(table, n).has_gate}


def is_report(node_id: str, entry: bytes, node_ids: Container[str]) -> bool:
    """Return whether an entry under GATEWAYS is the report of a gateway, whole or damaged.

    Earlier releases let callers use such names. An entry that names no node and looks like no report is one of theirs.
    """
    return node_id in node_ids or b"has_gate" in entry


def check_names(machine: StateMachine, changes: Mapping[str, bytes | None]) -> None:
    """Raise InvalidArgument if a caller wants to write under GATEWAYS, or to delete the report of a gateway.

    A caller may delete an entry there that is no report, because earlier releases have accepted such names.
    """
    for name, value in changes.items():
        if not name.startswith(GATEWAYS):
            continue
        node_id = name.removeprefix(GATEWAYS)
        if value is not None:
            problem = f"names that begin with {GATEWAYS!r} are reserved for gateways; choose another one than {name!r}"
            raise InvalidArgument("changes", problem)
        if is_report(node_id, machine.table.entries.get(name, b""), machine.nodes):
            advice = f"when that node and its VPN have stopped, type `raftstore failover --from {node_id}`"
            raise InvalidArgument("changes", f"{name!r} is the report of a gateway; {advice}")


@lru_cache(maxsize=PARSED_MAX)
def _parse(entry: bytes) -> GatewayReport | None:
    try:
        found = orjson.loads(entry)
        fields = found["run"], found["well_since_ms"], found["has_gate"], found["clients"], found.get("released_ms", 0)
    except (KeyError, TypeError, ValueError):
        return None
    return GatewayReport(*fields) if tuple(map(type, fields)) == (str, int, bool, str, int) else None
