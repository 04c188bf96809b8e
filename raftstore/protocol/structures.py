"""Converts the arguments that consist of several values, for a node and a client alike. `plain.py` has the rule.

Each function raises InvalidArgument for what could not be sent. Whether the content makes sense is decided later.
"""

from collections.abc import Iterable, Mapping

from raftstore.errors import InvalidArgument
from raftstore.members import ClusterMap, Member
from raftstore.protocol.plain import checked_type, plain, sendable
from raftstore.types import OpId


def checked_changes(changes: Mapping[str, bytes | None]) -> dict[str, bytes | None]:
    """Return the changes to the shared table."""
    _require("changes", changes, Mapping)
    for name in changes:
        if type(plain(name)) is not str:
            raise InvalidArgument("changes", f"a name has the type {type(name).__name__}, but must be str")
    return {plain(name): plain(value) for name, value in changes.items()}


def checked_map(wanted: ClusterMap) -> ClusterMap:
    """Return the cluster map that a program asks for."""
    _require("map", wanted, ClusterMap)
    return ClusterMap(
        sendable("map", wanted.version),
        sendable("map", wanted.cluster_id),
        sendable("map", wanted.level),
        tuple(Member._make(sendable("map", field) for field in member) for member in wanted.members),
        tuple((sendable("map", name), sendable("map", setting)) for name, setting in wanted.settings),
    )


def checked_op_id(op_id: OpId) -> OpId:
    """Return the id of an operation, which a program may have rebuilt from its own records."""
    _require("op_id", op_id, OpId)
    kinds = (str, int, int)
    return OpId._make(
        sendable("op_id", checked_type("op_id", field, kind)) for field, kind in zip(op_id, kinds, strict=True)
    )


def checked_peers(peers: Iterable[str]) -> list[str]:
    """Return the ids of some nodes."""
    _require("peers", peers, Iterable)
    return [checked_type("peers", peer, str) for peer in peers]


def _require(name: str, value: object, kind: type) -> None:
    if not isinstance(value, kind):
        raise InvalidArgument(name, f"must have the type {kind.__name__}, not {type(value).__name__}")
