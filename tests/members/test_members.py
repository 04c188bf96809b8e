"""The cluster map and its rules (raftstore/members), without any node."""

import itertools
import json
from random import Random
from typing import Any

import msgpack
import pytest

from raftstore.members import (
    LEARNER,
    MEMBERS_MAX,
    TEXT_MAX,
    WITNESS,
    ClusterMap,
    LeaderView,
    MapEntry,
    Member,
    difference,
    map_as_dict,
    map_from_dict,
    next_seat_change,
    pack_map_entry,
    read_map_entry,
    why_not_change,
)


def cluster(**stores: int) -> ClusterMap:
    """A map with voters that have these data directories. A member with 0 waits for its seat."""
    members = tuple(Member(node_id, f"{node_id}:1", store_id=store) for node_id, store in sorted(stores.items()))
    return ClusterMap(5, "f" * 32, 1, members, (("timing.lease_ttl_ms", 3000),))


def up(**stores: int) -> set[tuple[str, int]]:
    """The directories that are connected and up to date."""
    return set(stores.items())


ABC = cluster(a=1, b=2, c=3)
A, _, C = ABC.members
LEADER = LeaderView("a", is_ready=True, is_settled=True, caught_up=up(a=1, b=2, c=3), levels={})


# --- what a leader refuses ------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "wanted",
    [
        ABC.with_settings({"timing.lease_ttl_ms": 4000}),
        ABC.with_member(Member("d", "d:1")),
        ABC.with_member(Member("d", "d:1", role=LEARNER)),
        ABC.without_member("c"),
        ABC.with_member(ABC.members[1]._replace(address="elsewhere:1")),
    ],
)
def test_a_leader_accepts_one_change_at_a_time(wanted: ClusterMap) -> None:
    """Each of these is fine by itself, but not while the leader is new, or while another change is under way."""
    assert why_not_change(ABC, wanted, LEADER) is None
    assert "not committed yet" in (why_not_change(ABC, wanted, LEADER._replace(is_ready=False)) or "")
    assert "not committed yet" in (why_not_change(ABC, wanted, LEADER._replace(is_settled=False)) or "")


@pytest.mark.parametrize(
    ("wanted", "reason"),
    [
        (ABC, "someone else changed it first"),
        (ABC.without_member("c")._replace(version=7), "someone else changed it first"),
        (ABC.without_member("c")._replace(cluster_id="e" * 32), "cannot alter the cluster id"),
        (ABC.without_member("b").without_member("c")._replace(version=6), "at most one member"),
        (ABC.with_member(ABC.members[2]._replace(store_id=9)), "at most one member"),
        (ABC.without_member("a"), "transfer leadership first"),
        (ABC.with_member(Member("a", "a:1", role=LEARNER)), "transfer leadership first"),
        (ABC.with_member(Member("c", "c:1", role=LEARNER)), "remove it and add it again"),
        (ABC.with_member(Member("d", "d:1", store_id=4)), "d is not up to date"),
        (ABC.with_member(Member("d", "d:1", role=LEARNER, store_id=4)), "not a valid cluster map"),
        (ABC._replace(version=6, members=ABC.members[::-1]), "not a valid cluster map"),
        (ABC.with_settings({"audit.client_addresses": "omit"}), "client_addresses needs protocol level 2"),
        (ABC._replace(version=6, settings=()), "cannot remove settings"),
        (ABC._replace(version=6, members=tuple(m._replace(role=WITNESS) for m in ABC.members)), "only witnesses"),
        (ABC.with_member(Member("d", "d" * (TEXT_MAX + 1))), "not a valid cluster map"),
    ],
)
def test_a_leader_refuses_what_could_split_or_stop_the_cluster(wanted: ClusterMap, reason: str) -> None:
    """Each refusal says why."""
    assert reason in (why_not_change(ABC, wanted, LEADER) or "")


@pytest.mark.parametrize(
    "changes",
    [
        {"members": ()},
        {"members": (C, A)},
        {"members": (A, A)},
        {"members": (A, Member("d", "h:4", "boss"))},
        {"members": (A, Member("d", "h:4", weight=-1))},
        {"members": (A, Member("d", "h:4", weight=2**53))},
        {"members": (A, Member("d", "h:4", store_id=2**64))},
        {"settings": (("b", 1), ("a", 1))},
        {"settings": (("a", 1.5),)},
        {"settings": (("a", object()),)},
        {"level": None},
    ],
    ids=lambda changes: "-".join(changes),
)
def test_a_leader_refuses_a_map_that_no_node_could_read(changes: dict[str, Any]) -> None:
    """An embedding program can build such a map by mistake. In the log it would stop the whole cluster."""
    assert "not a valid cluster map" in str(why_not_change(ABC, ABC._replace(version=6, **changes), LEADER))


def test_a_map_has_a_maximum_number_of_members() -> None:
    """One more member would make an entry that no node can read."""
    members = tuple(Member(f"n{number:02}", "n:1", role=LEARNER) for number in range(MEMBERS_MAX - 3))
    full = ABC._replace(members=tuple(sorted([*ABC.members, *members])))
    assert why_not_change(full, full.with_settings({"x": 1}), LEADER) is None
    assert "not a valid cluster map" in (why_not_change(full, full.with_member(Member("z", "z:1")), LEADER) or "")


@pytest.mark.parametrize(
    ("now", "wanted", "caught_up", "is_fine"),
    [
        (ABC, ABC.without_member("c"), up(a=1, b=2), True),
        (ABC, ABC.without_member("b"), up(a=1, b=2), False),  # c would have to answer, but it is down
        (ABC, ABC.without_member("b"), up(a=1, b=2, c=9), False),  # c runs on a different directory
        (ABC, ABC.with_settings({"x": 1}), up(a=1), False),
        (cluster(a=1, b=2), cluster(a=1)._replace(version=6), up(a=1), True),
    ],
)
def test_the_members_that_stay_must_be_a_majority(
    now: ClusterMap, wanted: ClusterMap, caught_up: set[tuple[str, int]], is_fine: bool
) -> None:
    """Otherwise the change itself could never be committed, and neither could anything else."""
    refusal = why_not_change(now, wanted, LEADER._replace(caught_up=caught_up))
    assert refusal is None if is_fine else "would lose its majority" in (refusal or "")


# --- seats ----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("now", "caught_up", "seats"),
    [
        (ABC, up(a=1, b=2, c=3), None),
        (ABC, up(a=1, b=2), None),  # c is only down, and comes back with everything it has acknowledged
        (ABC, up(a=1, b=2, c=9), {"a": 1, "b": 2}),  # c runs on a new disk, which is up to date
        (cluster(a=1, b=2, c=0), up(a=1, b=2, c=9), {"a": 1, "b": 2, "c": 9}),
        (cluster(a=1, b=2, c=0), up(a=1, c=9), None),  # Without b, the new seat would have to answer every time.
        (cluster(a=1, b=0), up(a=1, b=9), {"a": 1, "b": 9}),  # There is no other way to assign the second seat.
        (cluster(a=1, b=2, c=3, d=0), up(a=1, b=2, d=9), None),
        (cluster(a=1, b=2, c=3, d=0), up(a=1, b=2, c=3, d=9), {"a": 1, "b": 2, "c": 3, "d": 9}),
        (cluster(a=1, b=0, c=3, d=4, e=0), up(a=1, c=3, d=4, e=9), {"a": 1, "c": 3, "d": 4, "e": 9}),
    ],
)
def test_the_leader_assigns_and_revokes_seats(
    now: ClusterMap, caught_up: set[tuple[str, int]], seats: dict[str, int] | None
) -> None:
    """A seat belongs to one data directory, and changes only when the cluster does not depend on the new one."""
    wanted = next_seat_change(now, caught_up)
    assert (wanted and wanted.seats) == seats
    if wanted is not None:
        assert why_not_change(now, wanted, LEADER._replace(caught_up=caught_up)) is None


def test_a_learner_gets_no_seat_and_a_witness_gets_one() -> None:
    """Only the role decides that."""
    learner = ABC.with_member(Member("d", "d:1", role=LEARNER))
    witness = ABC.with_member(Member("d", "d:1", role=WITNESS))
    everybody = up(a=1, b=2, c=3, d=4)
    assert next_seat_change(learner, everybody) is None
    assert (next_seat_change(witness, everybody) or ABC).seats == {"a": 1, "b": 2, "c": 3, "d": 4}


def test_replaced_disks_get_their_seats_one_by_one() -> None:
    """However many disks of a minority are replaced, each step is allowed, and in the end all members have a seat."""
    for size in (2, 3, 4, 5, 7):
        before = {node_id: number for number, node_id in enumerate("abcdefg"[:size], 1)}
        for lost in itertools.combinations(sorted(before)[1:], (size - 1) // 2):
            now, stores = cluster(**before), before | dict.fromkeys(lost, 99)
            caught_up = up(**stores)
            for _ in range(2 * len(lost)):
                wanted = next_seat_change(now, caught_up)
                assert wanted is not None
                assert why_not_change(now, wanted, LEADER._replace(caught_up=caught_up)) is None
                now = wanted
            assert now.seats == stores
            assert next_seat_change(now, caught_up) is None


# --- bytes and JSON -------------------------------------------------------------------------------------------
ENTRY = MapEntry(17, 1_700_000_000_000, "operator", ABC.with_member(Member("d", "d:1", WITNESS, 3, 4)))


def test_an_entry_is_read_as_it_was_written() -> None:
    """Nodes that read the same bytes have the same map."""
    assert read_map_entry(pack_map_entry(ENTRY)) == ENTRY


def test_any_requester_name_makes_a_readable_entry() -> None:
    """The requester's name is external input. An unreadable entry would stop every node that receives it."""
    for name in ("x" * 10_000, "two\nlines", ""):
        found = read_map_entry(pack_map_entry(ENTRY._replace(asked_by=name)))
        assert found is not None and found.cluster_map == ENTRY.cluster_map


def test_no_bytes_make_the_reader_fail() -> None:
    """Other nodes send these bytes. Anything that is not a map gives None."""
    rng = Random(1)
    good = pack_map_entry(ENTRY)
    readable = 0
    for _ in range(20_000):
        data = bytearray(good)
        for _ in range(rng.randint(1, 3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        found = read_map_entry(bytes(data[: rng.choice([len(data), len(data), rng.randrange(len(data))])]))
        if found is not None:
            readable += 1
            assert read_map_entry(pack_map_entry(found)) == found
    assert 0 < readable < 20_000
    for data in (b"", b"\x95\x02", b"\x95\x02" + b"\x91" * 5000, msgpack.packb([1, 2, 3, "x", []])):
        assert read_map_entry(data) is None


@pytest.mark.parametrize(
    "change",
    [
        {"version": 0},
        {"version": -1},
        {"version": True},
        {"version": 1 << 64},
        {"cluster_id": 7},
        {"level": "1"},
        {"members": []},
        {"members": [{"node_id": "a"}]},
        {"members": {"a": 1}},
        {"settings": {"a": [1]}},
        {"settings": {"a": 1.5}},
        {"settings": [["a", 1]]},
        {"settings": {f"s{number}": 1 for number in range(65)}},
    ],
)
def test_a_map_in_json_is_checked(change: dict[str, object]) -> None:
    """Operators send it, some of them from their own programs."""
    shown = json.loads(json.dumps(map_as_dict(ABC)))
    assert map_from_dict(shown) == ABC
    assert map_from_dict({**shown, **change}) is None
    assert map_from_dict({name: value for name, value in shown.items() if name not in change}) is None


@pytest.mark.parametrize(
    "change",
    [
        {"node_id": ""},
        {"node_id": "b"},
        {"address": "\ud800"},
        {"address": "a\nb"},
        {"role": "king"},
        {"role": ["voter"]},
        {"weight": -1},
        {"weight": None},
        {"store_id": "x"},
        {"store_id": "-1"},
        {"store_id": "1" * 17},
        {"store_id": 7},
    ],
)
def test_a_member_in_json_is_checked(change: dict[str, object]) -> None:
    """One wrong field is enough to refuse the map."""
    shown = map_as_dict(ABC)
    shown["members"][0] |= change
    assert map_from_dict(shown) is None


@pytest.mark.parametrize("value", [None, 7, "map", [], {}, [1, 2, 3, 4, 5]])
def test_a_non_object_is_not_a_map(value: object) -> None:
    """The reader returns None and does not raise."""
    assert map_from_dict(value) is None


def test_a_change_is_described_in_words() -> None:
    """The audit trail and the log show what an operator has changed."""
    assert "begins with a, b, c" in difference(None, ABC)
    wanted = ABC.without_member("b").with_member(Member("d", "d:1")).with_settings({"timing.lease_ttl_ms": 9})
    message = difference(ABC, wanted.with_member(Member("c", "c:2", store_id=0))._replace(level=2))
    for part in ("b is removed", "d is added as voter at d:1", "c loses its seat", "address of c is c:2"):
        assert part in message
    assert "timing.lease_ttl_ms=9" in message and "level=2" in message
