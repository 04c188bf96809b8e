"""Maps for load balancers: they route each session id to the node that it names."""

import random
import re

import pytest

from raftstore.errors import InvalidArgument
from raftstore.routing import FORMS, Placement, is_minted, mint
from tests.routing.rig import PLACEMENT, entries


@pytest.mark.parametrize("form", ["nginx", "haproxy"])
def test_maps_send_every_minted_id_to_the_node_that_it_names(form: str) -> None:
    """Each id matches once, even if its node takes no new sessions. Other ids match nothing."""
    rng = random.Random(6)
    found = entries(form)
    assert [node for _, node in found] == ["vpn-1", "vpn-2", "vpn-3"]
    for node in PLACEMENT.weights:
        session = mint(node, rng.randbytes)
        assert [to for pattern, to in found if re.search(pattern, session)] == [node]
        assert not any(re.search(pattern, session + "0") for pattern, _ in found)
        assert not any(re.search(pattern, "x" + session) for pattern, _ in found)


def test_a_stored_id_of_50_characters_names_its_node() -> None:
    """The first release made such ids. The library and both maps follow it, whatever the formula would choose."""
    session = "m1a05a06e9000102030405060708090a0ba8a5eb125caecd28"
    assert is_minted(session)
    assert Placement({"vpn-1": 1, "vpn-2": 0}).preferred_node(session) == "vpn-2"
    for form in FORMS:
        assert [to for pattern, to in entries(form) if re.search(pattern, session)] == ["vpn-2"]
    for other in (session[:-1], session + "0", session + session[-16:]):
        assert not is_minted(other)
        assert not any(re.search(pattern, other) for form in FORMS for pattern, _ in entries(form))


def test_the_nginx_map_is_one_block_with_an_empty_default() -> None:
    """For other ids the node is empty, so that the configuration around the map decides."""
    lines = FORMS["nginx"](PLACEMENT).splitlines()
    assert lines[1:3] == ["map $raftstore_session $raftstore_node {", '    default "";']
    assert lines[-1] == "}"


def test_the_text_of_each_form_ends_with_a_newline() -> None:
    """This lets users concatenate it with other files."""
    assert all(text_of(PLACEMENT).endswith("\n") for text_of in FORMS.values())


@pytest.mark.parametrize("form", ["nginx", "haproxy"])
@pytest.mark.parametrize("node_id", ["a;b", "$host", "{", '"', "#1", "a:80", "a\\b"])
def test_an_id_that_a_load_balancer_would_misparse_is_refused(form: str, node_id: str) -> None:
    """A node id must not end a line, open a block or stand for a variable in the map."""
    with pytest.raises(InvalidArgument, match="cannot be in a map"):
        FORMS[form](Placement({"vpn-1": 1, node_id: 1}))
