"""What each gateway tells the others about itself, in an entry of the shared table.

Every replica reads these entries when it applies the log. So reading one never raises, and depends on its bytes alone.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from enum import IntEnum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import orjson

from raftstore.errors import InvalidArgument
from raftstore.ops import TABLE_VALUE_BYTES_MAX
from raftstore.types import Table

if TYPE_CHECKING:
    from raftstore.store.ownership.machine import StateMachine

GATEWAYS = "gateway/"  # Each gateway reports about itself in the entry of the shared table with this and its node's id.
_OF_FITNESS = ("rank", "ill_since_ms", "checked_ms")
_TEXTS = ("addresses", "terms", "probes")
_LATER = ("released_ms", *_OF_FITNESS, *_TEXTS)  # the fields that an entry has only if they are not 0 or empty
PARSED_MAX = 256  # how many entries are kept in parsed form
FITNESS_LEVEL = 3  # From this protocol level on, reports have the fields of `GatewayReport` from `rank` on.


class Fitness(IntEnum):
    """How good a place for clients a gateway is. Clients go to the highest rank."""

    UNABLE = 0  # It cannot begin to serve a client.
    DOUBTFUL = 1  # A check fails, but packets may pass all the same.
    STRAINED = 2  # Packets pass, but its disk is short of space or slow, so the node may have to stop.
    HEALTHY = 3


class GatewayReport(NamedTuple):
    """What a gateway tells about itself."""

    run: str = ""  # the incarnation of its node
    well_since_ms: int = 0  # in cluster time, or 0 if it is not healthy
    has_gate: bool = True  # whether its packets stop when its node has no lease
    clients: str = ""  # without a gate: the sum over the entries of all clients with which its data path agrees
    # Without a gate, from protocol level 2 on: it has released each of its ended sessions whose fence is before this.
    released_ms: int = 0
    rank: int = 0  # its `Fitness` while it is not healthy
    ill_since_ms: int = 0  # since when it has had that rank because of a trouble. This asks the others how they are.
    checked_ms: int = 0  # It has run all its checks anew after it saw this `ill_since_ms` in another report.
    addresses: str = ""  # those of its machine that the other gateways must know, with spaces between them
    terms: str = ""  # a short form of the settings in which all gateways must agree
    probes: str = ""  # where the others can probe it, and what its own probes of them have found

    @property
    def fitness(self) -> Fitness:
        """How fit the gateway is. Before `FITNESS_LEVEL` it is either healthy or unable."""
        if self.well_since_ms > 0:
            return Fitness.HEALTHY
        return Fitness(self.rank) if Fitness.UNABLE < self.rank < Fitness.HEALTHY else Fitness.UNABLE

    @property
    def since_ms(self) -> int:
        """Since when the gateway has had its fitness."""
        return self.well_since_ms or self.ill_since_ms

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

    def fitted(self) -> GatewayReport:
        """Return a report for which an entry has room. If all its texts are very long, the last addresses must go."""
        report = self
        while report.addresses and len(report.encode()) > TABLE_VALUE_BYTES_MAX:
            report = report._replace(addresses=report.addresses.rpartition(" ")[0])
        return report

    def encode(self) -> bytes:
        """Return the entry for the shared table. Without the later fields it has the form of protocol level 1."""
        return orjson.dumps({name: value for name, value in self._asdict().items() if value or name not in _LATER})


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
    if tuple(map(type, fields)) != (str, int, bool, str, int):
        return None
    # Earlier releases ignore these fields. So a wrong one must not damage the report, or the replicas would differ.
    of_fitness = [value if type(value := found.get(name)) is int else 0 for name in _OF_FITNESS]
    texts = [value if type(value := found.get(name)) is str else "" for name in _TEXTS]
    return GatewayReport._make((*fields, *of_fitness, *texts))
