"""What each gateway reports about itself to the others, in an entry of the shared table.

Every replica reads these entries when it applies the log, so reading one never raises, and depends on its bytes alone.
"""

from collections.abc import Container, Mapping
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

import orjson

from raftstore.errors import InvalidArgument
from raftstore.protocol.gateway_names import CONNTRACK_FULL
from raftstore.protocol.ops import TABLE_VALUE_BYTES_MAX
from raftstore.types import Table

GATEWAYS = "gateway/"  # Each gateway's report is the shared table entry named by this prefix and its node id.
_OF_FITNESS = ("rank", "ill_since_ms", "checked_ms")
_TEXTS = ("addresses", "terms", "probes")
_LATER = ("released_ms", *_OF_FITNESS, *_TEXTS)  # the fields that an entry has only if they are not 0 or empty
PARSED_MAX = 256  # how many entries are kept in parsed form


class Fitness(IntEnum):
    """How well suited a gateway is to serve clients. Clients go to the highest rank."""

    UNABLE = 0  # It cannot start serving a client.
    DOUBTFUL = 1  # A check is failing, but packets may still get through.
    STRAINED = 2  # Packets get through, but its disk is slow or low on space, so the node may have to stop.
    HEALTHY = 3


class GatewayReport(NamedTuple):
    """What a gateway reports about itself."""

    run: str = ""  # the incarnation of its node
    well_since_ms: int = 0  # in cluster time, or 0 if it is not healthy
    has_gate: bool = True  # whether its packets stop when its node has no lease
    clients: str = ""  # without a gate: a checksum of the entries of all clients with which its data path agrees
    # Without a gate: it has released each of its ended sessions whose fence is before this.
    released_ms: int = 0
    rank: int = 0  # its `Fitness` while it is not healthy
    ill_since_ms: int = 0  # when a fault gave it that rank. A new value asks the other gateways to check themselves.
    checked_ms: int = 0  # It has rerun all its checks since it saw this `ill_since_ms` in another report.
    addresses: str = ""  # the addresses of its machine that the other gateways must know, separated by spaces
    terms: str = ""  # a short form of the settings on which all gateways must agree
    probes: str = ""  # where the others can probe it, and what its own probes of them have found

    @property
    def fitness(self) -> Fitness:
        """How fit the gateway is. A report without a rank is either healthy or unable."""
        if self.well_since_ms > 0:
            return Fitness.HEALTHY
        return Fitness(self.rank) if Fitness.UNABLE < self.rank < Fitness.HEALTHY else Fitness.UNABLE

    @property
    def is_table_full(self) -> bool:
        """Whether its conntrack table is full, which does not affect its fitness."""
        return self.probes == CONNTRACK_FULL

    @property
    def since_ms(self) -> int:
        """When the gateway's fitness last changed."""
        return self.well_since_ms or self.ill_since_ms

    @classmethod
    def read(cls, table: Table, node_id: str) -> GatewayReport:
        """Return that node's report. A node without one is not a gateway, and forwards nothing once it is gone.

        A damaged report does not prove that there is a gate, so it counts as that of a gateway without one.
        """
        entry = table.entries.get(GATEWAYS + node_id)
        if entry is None:
            return cls()
        return _parse(entry) or cls(has_gate=False)

    @classmethod
    def without_gate(cls, table: Table, node_ids: Container[str] = ()) -> dict[str, GatewayReport]:
        """Return the reports of all gateways without a gate. `node_ids` are the nodes known to the cluster.

        A report outlives the removal of its node from the cluster, because the removal does not stop its VPN. The
        report is deleted only when an operator orders the others to take over.
        """
        found = entries_without_gate(table).items()
        return {node_id: cls.read(table, node_id) for node_id, entry in found if is_report(node_id, entry, node_ids)}

    @staticmethod
    def run_of(incarnation: int) -> str:
        """Return how a report identifies that process of a node."""
        return f"{incarnation:016x}"

    def is_from(self, incarnation: int) -> bool:
        """Return whether that process of the node wrote the report."""
        return self.run == self.run_of(incarnation)

    def fitted(self) -> GatewayReport:
        """Return a report that fits in an entry. If all its strings are very long, the last addresses are dropped."""
        report = self
        while report.addresses and len(report.encode()) > TABLE_VALUE_BYTES_MAX:
            report = report._replace(addresses=report.addresses.rpartition(" ")[0])
        return report

    def encode(self) -> bytes:
        """Return the entry for the shared table."""
        return orjson.dumps({name: value for name, value in self._asdict().items() if value or name not in _LATER})


def entries_without_gate(table: Table) -> Mapping[str, bytes]:
    """Return the entries under GATEWAYS that do not prove a gate, keyed by the rest of the name. Scans the table."""
    node_ids = sorted(name.removeprefix(GATEWAYS) for name in table.entries if name.startswith(GATEWAYS))
    return {n: table.entries[GATEWAYS + n] for n in node_ids if not GatewayReport.read(table, n).has_gate}


def is_report(node_id: str, entry: bytes, node_ids: Container[str]) -> bool:
    """Return whether an entry under GATEWAYS is the report of a gateway, intact or damaged.

    Earlier releases let callers use such names. An entry that names no node and does not look like a report belongs to
    a caller.
    """
    return node_id in node_ids or b"has_gate" in entry


def check_names(changes: Mapping[str, bytes | None], table: Table, node_ids: Container[str]) -> None:
    """Raise InvalidArgument if a caller wants to write under GATEWAYS, or to delete the report of a gateway.

    A caller may delete an entry there that is not a report, because earlier releases accepted such names.
    """
    for name, value in changes.items():
        if not name.startswith(GATEWAYS):
            continue
        node_id = name.removeprefix(GATEWAYS)
        if value is not None:
            problem = f"names that start with {GATEWAYS!r} are reserved for gateways; choose a name other than {name!r}"
            raise InvalidArgument("changes", problem)
        if is_report(node_id, table.entries.get(name, b""), node_ids):
            advice = f"when that node and its VPN have stopped, run `raftstore failover --from {node_id}`"
            raise InvalidArgument("changes", f"{name!r} is the report of a gateway; {advice}")


@lru_cache(maxsize=PARSED_MAX)
def _parse(entry: bytes) -> GatewayReport | None:
    try:
        found = orjson.loads(entry)
        fields = found["run"], found["well_since_ms"], found["has_gate"], found["clients"], found.get("released_ms", 0)
    except KeyError, TypeError, ValueError:
        return None
    if tuple(map(type, fields)) != (str, int, bool, str, int):
        return None
    # Earlier releases ignore these fields, so an invalid one must not invalidate the report, or replicas would diverge.
    of_fitness = [value if type(value := found.get(name)) is int else 0 for name in _OF_FITNESS]
    texts = [value if type(value := found.get(name)) is str else "" for name in _TEXTS]
    return GatewayReport._make((*fields, *of_fitness, *texts))
