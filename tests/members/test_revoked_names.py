"""The revocations in the cluster map: their format, and who may change them."""

import pytest

from raftstore import manage
from raftstore.members import (
    REVOKED,
    LeaderView,
    MapEntry,
    difference,
    keeping_unspecified,
    map_as_dict,
    map_from_dict,
    pack_map_entry,
    read_map_entry,
    why_not_change,
)
from raftstore.members.revoked_names import REVOKED_AHEAD_MAX_S, REVOKED_NAMES_MAX, read_revoked_names, why_not_listed
from tests.support.fake_node import first_map

NOW_S = 1_800_000_000
PLAIN = first_map()._replace(level=2)
REVOKING = PLAIN.with_revoked({"alice": NOW_S})


def names(count):
    return {f"{number:064}": NOW_S for number in range(count)}


@pytest.mark.parametrize("revoked", [{}, {"alice": NOW_S, "b@c.example": 1}, names(REVOKED_NAMES_MAX)])
def test_the_log_and_the_api_keep_revocations(revoked):
    made = PLAIN.with_revoked(revoked)
    assert read_map_entry(pack_map_entry(MapEntry(0, 0, "bob", made))).cluster_map.revoked == revoked
    assert map_from_dict(map_as_dict(made)) == made


@pytest.mark.parametrize(
    "text", ["a", "a=", "a=0", "a=01", "a=-1", "a=\u0661", "b=1 a=1", "a=1 a=2", " a=1", "a=1\n", "a=" + "9" * 11]
)
def test_other_strings_are_not_a_revocation_list(text):
    assert read_revoked_names(text) is None
    assert read_map_entry(pack_map_entry(MapEntry(0, 0, "bob", PLAIN.with_settings({REVOKED: text})))) is None


@pytest.mark.parametrize(
    "revoked", [None, [], "a=1", {"a": "1"}, {"a": 1.0}, {"a": True}, {"a=1 b": 1}, names(REVOKED_NAMES_MAX + 1)]
)
def test_the_api_accepts_nothing_else(revoked):
    assert map_from_dict(map_as_dict(PLAIN) | {"revoked": revoked}) is None


def test_revocations_are_not_a_setting():
    """Earlier command lines refuse to change settings if any of them is unknown."""
    shown = map_as_dict(REVOKING)
    assert shown["settings"] == map_as_dict(PLAIN)["settings"] and "revoked" not in map_as_dict(PLAIN)
    assert manage.settings_of(REVOKING) == manage.settings_of(PLAIN)
    assert map_from_dict(shown | {"settings": {REVOKED: ""}}) is None


def test_only_a_map_that_names_revocations_changes_them():
    assert keeping_unspecified(PLAIN, REVOKING) == REVOKING._replace(version=PLAIN.version)
    assert keeping_unspecified(REVOKING.with_revoked({}), REVOKING).revoked == {}


def test_the_leader_refuses_a_map_without_its_revocations():
    leader = LeaderView("vpn-1", True, True, PLAIN.seats.items(), {})
    assert why_not_change(PLAIN, REVOKING, leader) is None
    assert "would be removed" in why_not_change(REVOKING, PLAIN._replace(version=REVOKING.version + 1), leader)


def test_the_trail_records_each_change():
    message = difference(REVOKING, REVOKING.with_revoked({"bob": NOW_S}))
    assert message == "map 3: bob is revoked before 2027-01-15T08:00:00Z, the revocation of alice is forgotten"


def test_a_wrong_clock_cannot_block_a_name_for_long():
    assert why_not_listed({}, {"alice": NOW_S + REVOKED_AHEAD_MAX_S}, "bob", NOW_S) is None
    assert "fix whichever clock" in why_not_listed({}, {"alice": NOW_S + REVOKED_AHEAD_MAX_S + 1}, "bob", NOW_S)


@pytest.mark.parametrize("wanted", [{"eve": 5}, {"alice": 4, "eve": 5}, {"alice": 5}])
def test_a_revoked_name_cannot_lift_a_revocation(wanted):
    former = {"alice": 5, "eve": 5}
    assert "no certificate with that name" in why_not_listed(former, wanted, "alice", NOW_S)
    assert why_not_listed(former, wanted, "bob", NOW_S) is None
    assert why_not_listed(former, {**former, "carol": 5}, "alice", NOW_S) is None
