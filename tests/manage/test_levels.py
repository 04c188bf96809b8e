"""`status` says which member holds the protocol level back, and why."""

import pytest

from raftstore.manage.status.levels import about_levels
from raftstore.manage.views import Unanswered
from tests.support.statuses import node_status, peer_status

IDS = ["vpn-1", "vpn-2", "vpn-3"]
NEXT = {"level": 5, "level_max": 6}
CANNOT_RISE = "The protocol level cannot rise from 5 to 6: "


def remarks(third, as_peer, others=NEXT):
    """Return the remarks if vpn-3 has these keys in its status, or does not answer, and its peers see it that way."""
    peers = [peer_status("vpn-3", **as_peer)]
    views = {name: node_status(name, members=IDS, map_version=1, peers=peers, **others) for name in IDS[:2]}
    views["vpn-3"] = Unanswered("silent") if third is None else node_status("vpn-3", members=IDS, **third)
    return list(about_levels(views))


@pytest.mark.parametrize(
    ("third", "as_peer", "reason"),
    [
        (
            {"level": 5, "level_max": 5, "release": "0.11.0"},
            {},
            "runs 0.11.0, which supports only level 5 (upgrade it)",
        ),
        (
            {"level": 5, "level_max": 5, "level_hold": 5},
            {},
            "is held at level 5 (restart it without RAFTSTORE_LEVEL_MAX)",
        ),
        (None, {"connected": False}, "is not connected (start, reconnect or remove it)"),
        (NEXT, {"connected": False}, "is not connected (start, reconnect or remove it)"),
        (None, {"level_max": 5}, "announces only level 5 (upgrade it, and start it without RAFTSTORE_LEVEL_MAX)"),
    ],
    ids=["old", "held", "dead", "partitioned", "without-api"],
)
def test_the_member_is_named_with_its_reason(third, as_peer, reason):
    assert remarks(third, as_peer) == [f"{CANNOT_RISE}vpn-3 {reason}."]


@pytest.mark.parametrize("third", [None, {"level": 5, "level_max": 5}], ids=["dead", "running"])
def test_nothing_is_said_while_no_member_supports_a_higher_level(third):
    assert remarks(third, {"connected": third is not None}, others={"level": 5, "level_max": 5}) == []


def test_a_member_that_lags_is_named():
    assert remarks(NEXT, {"lag": 900}) == [f"{CANNOT_RISE}vpn-3 lacks 900 log entries (let it catch up)."]


def test_each_sticky_node_has_its_own_level():
    levels = [{"level": 5, "level_max": 5, "level_hold": 5}, {"level": 6, "level_max": 6}, {"level": 5, "level_max": 5}]
    views = {name: node_status(name, strategy="sticky", **keys) for name, keys in zip(IDS, levels, strict=True)}
    assert list(about_levels(views)) == [
        f"{CANNOT_RISE}vpn-1 is held at level 5 (restart it without RAFTSTORE_LEVEL_MAX)."
    ]
