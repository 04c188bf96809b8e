"""The deprecated names of `raftstore.routing`, built on `Placement`, and session ids with check digits.

Such an id is a current minted id followed by 16 more hexadecimal digits. They are the first 64 bits of the HMAC-SHA256
of the preceding 34 characters, or of their SHA-256 if there is no key.
"""

from __future__ import annotations

import hashlib
import hmac
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from raftstore.compat.notices import warn
from raftstore.config import WEIGHT_MAX
from raftstore.config.placement import CHECK_CHARS, FORMS, FORMULA, MINTED_CHARS, Placement, is_minted, minted_prefix
from raftstore.errors import InvalidArgument
from raftstore.protocol.ops import Word

KEY_BYTES_MIN = 16  # A shorter key can be guessed.
NODES_MAX = 64
EPOCH_MAX = 2**63 - 1

SUCCESSORS = {
    "KEY_BYTES_MIN": "Use mint() without a key, and ask a node whether a session exists.",
    "NODES_MAX": "Use Placement, which takes any number of nodes.",
    "Mapping": "Use Placement and its method preferred_node().",
    "MappingNode": "Give Placement a dictionary of weights.",
    "is_genuine": "Use is_minted(), and ask a node whether the session exists.",
    "map_text": "Use FORMS[form](placement).",
    "minted_node": "Use Placement.named_node().",
    "moved": "Compare preferred_node() of two Placements.",
}


def old_name(name: str) -> object:
    """Return what `raftstore.routing` had under this name, with a warning. Raises AttributeError for other names."""
    if name not in SUCCESSORS:
        raise AttributeError(f"module 'raftstore.routing' has no attribute {name!r}")
    warn(f"raftstore.routing.{name}", SUCCESSORS[name])
    return globals()[name]


# -- ids with a check --------------------------------------------------------------------------------------------------


def with_check(session_id: str, key: bytes) -> str:
    """Return what `mint` turns this new id into when it is given a key."""
    warn("The argument key of raftstore.routing.mint", "Omit it, and ask a node whether a session exists.")
    return session_id + _check(session_id, key)


def is_genuine(session_id: str, key: bytes | None = None) -> bool:
    """Return whether the id was minted with this key. Without a key, return whether it is free of detectable typos.

    A current id has no check digits, so it always passes without a key, and never with one.
    """
    if not is_minted(session_id):
        return False
    body, check = session_id[:MINTED_CHARS], session_id[MINTED_CHARS:]
    if not check and key is None:
        return True
    return hmac.compare_digest(check, _check(body, key))


def minted_node(session_id: str, node_ids: Iterable[str]) -> str | None:
    """Return whichever of these nodes the id names, or None."""
    return Placement(dict.fromkeys(node_ids, 0)).named_node(session_id)


def _check(body: str, key: bytes | None) -> str:
    if key is None:
        return hashlib.sha256(body.encode("ascii")).hexdigest()[:CHECK_CHARS]
    if len(key) < KEY_BYTES_MIN:
        raise InvalidArgument("key", f"has {len(key)} bytes, but needs at least {KEY_BYTES_MIN}")
    return hmac.digest(key, body.encode("ascii"), "sha256").hex()[:CHECK_CHARS]


# -- mappings ----------------------------------------------------------------------------------------------------------


class MappingNode(NamedTuple):
    """A node of a mapping."""

    node_id: str
    weight: int = 1
    draining: bool = False

    @property
    def takes_sessions(self) -> bool:
        """Whether any session maps to this node."""
        return self.weight > 0 and not self.draining


@dataclass(frozen=True, slots=True)
class Mapping:
    """A numbered set of nodes and their weights. Raises InvalidArgument if the values are not a valid mapping.

    It differs from `Placement` in one respect: a node that takes no sessions does not even get the ids that name it.
    """

    epoch: int
    nodes: tuple[MappingNode, ...]
    _placement: Placement = field(init=False, repr=False, compare=False)  # of the nodes that take sessions

    def __post_init__(self) -> None:
        if type(self.epoch) is not int or not 1 <= self.epoch <= EPOCH_MAX:
            raise InvalidArgument("epoch", f"must be an integer from 1 to {EPOCH_MAX}")
        nodes = [MappingNode(*node) for node in self.nodes]
        _check_nodes(nodes)
        weights = {node.node_id: node.weight for node in nodes if node.takes_sessions}
        object.__setattr__(self, "nodes", tuple(sorted(nodes)))
        object.__setattr__(self, "_placement", Placement(weights))

    @classmethod
    def of(cls, epoch: int, weights: dict[str, int]) -> Self:
        """Return a mapping in which no node is draining."""
        return cls(epoch, tuple(MappingNode(node_id, weight) for node_id, weight in weights.items()))

    def owner(self, session_id: str) -> str | None:
        """Return the node to which the session maps, or None if no node takes sessions."""
        return self._placement.preferred_node(session_id)

    def digest(self) -> str:
        """Return a hash that is equal for mappings with the same epoch and nodes."""
        return digest_of(self.epoch, self.nodes)

    def succeeds(self, old: Mapping) -> bool:
        """Return whether this mapping has a higher epoch than that one."""
        return self.epoch > old.epoch


def _check_nodes(nodes: list[MappingNode]) -> None:
    if not 1 <= len(nodes) <= NODES_MAX:
        raise InvalidArgument("nodes", f"must be 1 to {NODES_MAX}, not {len(nodes)}")
    named: dict[str, str] = {}
    for node_id, weight, draining in nodes:
        Word("node_id").validate(node_id)
        if type(weight) is not int or not 0 <= weight <= WEIGHT_MAX:
            raise InvalidArgument("weight", f"of {node_id} must be an integer from 0 to {WEIGHT_MAX}")
        if type(draining) is not bool:
            raise InvalidArgument("draining", f"of {node_id} must be true or false")
        prefix = minted_prefix(node_id)
        if prefix in named:
            raise InvalidArgument("nodes", f"{node_id} and {named[prefix]} have the same minted prefix")
        named[prefix] = node_id


def digest_of(epoch: int, nodes: Iterable[MappingNode]) -> str:
    """Return the hexadecimal SHA-256 of the formula's name, the epoch and the nodes."""
    lines = [FORMULA, f"epoch {epoch}", *(f"{n.node_id} {n.weight} {int(n.draining)}" for n in sorted(nodes))]
    return hashlib.sha256("".join(f"{line}\n" for line in lines).encode("ascii")).hexdigest()


def moved(old: Mapping, new: Mapping, session_ids: Iterable[str]) -> Iterator[tuple[str, str | None, str | None]]:
    """Yield the sessions that the two mappings place differently, each with its old and its new node."""
    for session_id in session_ids:
        before, after = old.owner(session_id), new.owner(session_id)
        if before != after:
            yield session_id, before, after


def map_text(mapping: Mapping, form: str) -> str:
    """Return the mapping as a file for "nginx" or "haproxy", or as "json". Raises InvalidArgument for other forms."""
    if form in FORMS:
        return FORMS[form](mapping._placement)
    if form != "json":
        raise InvalidArgument("form", f"must be one of {', '.join(FORMS)}, json")
    nodes = [node._asdict() | {"minted_prefix": minted_prefix(node.node_id)} for node in mapping.nodes]
    shown = {"formula": FORMULA, "epoch": mapping.epoch, "digest": mapping.digest(), "nodes": nodes}
    return json.dumps(shown, indent=2) + "\n"
