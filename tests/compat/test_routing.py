"""The old names of `raftstore.routing` match the test vectors of release 07bbe2d."""

from __future__ import annotations

import json
import os
import re

import pytest

from raftstore import InvalidArgument, routing
from raftstore.compat.routing import Mapping, MappingNode, is_genuine, map_text, minted_node, moved
from raftstore.routing import FORMS, Placement, is_minted, mint, minted_prefix
from tests.compat.vectors import VECTORS
from tests.routing.rig import PLACEMENT, entries

KEYED, UNKEYED = VECTORS["minted"]
KEY = bytes.fromhex(KEYED["key"])
NAMES = ["KEY_BYTES_MIN", "NODES_MAX", "Mapping", "MappingNode", "is_genuine", "map_text", "minted_node", "moved"]


@pytest.mark.parametrize("name", NAMES)
def test_an_old_name_warns_once_at_the_line_that_uses_it(name):
    """A second warning would fail the test, because warnings are errors here."""
    with pytest.warns(DeprecationWarning, match=rf"raftstore.routing.{name} is deprecated\. \w+") as heard:
        first = getattr(routing, name)
    assert [warning.filename for warning in heard] == [__file__]
    assert getattr(routing, name) is first


def test_mapping_is_not_the_standard_library_class():
    with pytest.warns(DeprecationWarning, match="Use Placement"):
        from raftstore.routing import Mapping as Imported
    assert Imported is Mapping
    with pytest.raises(AttributeError, match="no attribute 'Mappings'"):
        _ = routing.Mappings


@pytest.mark.parametrize("vector", VECTORS["mappings"], ids=lambda vector: str(vector["epoch"]))
def test_vectors_of_owners_and_digests(vector):
    mapping = Mapping(vector["epoch"], tuple(MappingNode(*node) for node in reversed(vector["nodes"])))
    assert mapping.digest() == vector["digest"]
    assert {session: mapping.owner(session) for session in vector["owners"]} == vector["owners"]


@pytest.mark.parametrize("vector", VECTORS["minted"], ids=["with a key", "without"])
def test_an_id_of_50_characters_names_its_node(vector):
    """That holds for the library and for both maps, even if the formula would choose another node."""
    session, node = vector["session"], vector["node"]
    assert is_minted(session)
    assert Placement({"vpn-1": 1, node: 0}).preferred_node(session) == node
    assert (minted_node(session, ["vpn-1", node]), minted_node(session, ["vpn-1"])) == (node, None)
    for form in FORMS:
        assert [to for pattern, to in entries(form) if re.search(pattern, session)] == [node]
    for other in (session[:-1], session + "0", session + session[-16:]):
        assert not is_minted(other)
        assert not any(re.search(pattern, other) for form in FORMS for pattern, _ in entries(form))


def test_a_key_produces_the_id_of_the_vector():
    with pytest.warns(DeprecationWarning, match="argument key"):
        assert mint(KEYED["node"], lambda n: bytes.fromhex(KEYED["nonce"]), KEY) == KEYED["session"]
    with pytest.raises(InvalidArgument, match="at least 16"):
        mint("vpn-1", os.urandom, b"short")


def test_only_an_id_with_the_right_check_is_genuine_under_a_key():
    """Stripping the check does not help, although a current id passes when there is no key."""
    assert is_genuine(KEYED["session"], KEY) and is_genuine(UNKEYED["session"])
    assert not is_genuine(KEYED["session"]) and not is_genuine(UNKEYED["session"], KEY)
    assert not is_genuine(KEYED["session"][:34], KEY)
    assert is_genuine(mint("vpn-1", os.urandom)) and not is_genuine("alice")


def test_moved_names_the_sessions_that_a_new_node_gets():
    old, new = (Mapping(v["epoch"], tuple(map(tuple, v["nodes"]))) for v in VECTORS["mappings"][:2])
    assert list(moved(old, new, ["alice", "session-0001"])) == [("session-0001", "vpn-3", "vpn-4")]
    assert new.succeeds(old) and not old.succeeds(old)


def test_the_text_of_a_mapping_leaves_out_nodes_that_take_no_sessions():
    mapping = Mapping.of(7, PLACEMENT.weights)
    for form in FORMS:
        assert map_text(mapping, form) == FORMS[form](Placement({"vpn-1": 1, "vpn-2": 3}))
    shown = json.loads(map_text(mapping, "json"))
    assert (shown["epoch"], shown["digest"]) == (7, mapping.digest())
    last = {"node_id": "vpn-3", "weight": 0, "draining": False, "minted_prefix": minted_prefix("vpn-3")}
    assert shown["nodes"][-1] == last
    with pytest.raises(InvalidArgument, match="nginx, haproxy, json"):
        map_text(mapping, "envoy")


@pytest.mark.parametrize(
    ("epoch", "nodes", "field"),
    [
        (0, [("a", 1, False)], "epoch"),
        (1, [], "nodes"),
        (1, [("a", 1, False)] * 2, "nodes"),
        (1, [("a b", 1, False)], "node_id"),
        (1, [("a", 1_001, False)], "weight"),
        (1, [("a", 1, 0)], "draining"),
    ],
)
def test_an_invalid_mapping_is_refused(epoch, nodes, field):
    with pytest.raises(InvalidArgument) as invalid:
        Mapping(epoch, nodes)
    assert invalid.value.field == field
