"""The table that all nodes share: versions, bounds, audit events, and that copies of the machine keep it."""

from dataclasses import fields

import pytest

from raftstore.config.tables import LimitsTable
from raftstore.members import Member
from raftstore.ownership import nodes, snapshot
from raftstore.ownership.events import event_as_dict
from raftstore.ownership.recovery import begin_again
from raftstore.ownership.snapshot import FrozenState, restore, state_sum
from raftstore.protocol import ops
from raftstore.types import Table
from tests.ownership.recovery_rig import WALL_MS, map_with
from tests.support.machines import encode_batch, encode_map, pack, state_digest

CREATES = ("a", 101, 0, [pack(ops.create, 99, 2**50, "s", ("t1", "udp", "198.51.100.7:51820"), 600_000)])


def change(driver, version, node="a", **changes):
    return driver.do(node, ops.change_table, version, list(changes.items()))[0]


def test_of_two_changes_that_are_based_on_the_same_version_one_succeeds(driver):
    """Two operators have seen that the address 10.0.0.2 is free. Only one of them can give it to a client."""
    assert change(driver, 0, alice=b"10.0.0.2") == "OK"
    assert change(driver, 0, "b", bob=b"10.0.0.2") == "VERSION_MISMATCH"
    assert change(driver, 2, "b", bob=b"10.0.0.2") == "VERSION_MISMATCH"
    assert driver.machine.table == Table(1, {"alice": b"10.0.0.2"})


def test_several_entries_change_atomically_and_none_removes_an_entry(driver):
    """No reader can see a partial change, because an older table stays as it was."""
    change(driver, 0, alice=b"1", bob=b"2")
    before = driver.machine.table
    assert change(driver, 1, alice=None, bob=b"3", carol=b"") == "OK"
    assert driver.machine.table == Table(2, {"bob": b"3", "carol": b""})
    assert before == Table(1, {"alice": b"1", "bob": b"2"})
    with pytest.raises(TypeError):
        before.entries["alice"] = b"9"


def test_each_change_has_an_audit_event_that_names_no_values(driver):
    """The values may be secrets."""
    change(driver, 0, alice=b"secret", bob=None)
    (event,) = driver.applied.events
    shown = event_as_dict(event)
    assert (shown["event"], shown["node"], shown["op"]) == ("TableChanged", "a", "change_table")
    assert shown["detail"] == "version=1 +alice -bob"
    change(driver, 0, alice=b"secret")
    assert event_as_dict(driver.applied.events[0])["reason"] == "VERSION_MISMATCH"


def test_a_full_table_accepts_no_more_names(driver, monkeypatch):
    """An entry can still be replaced or removed."""
    monkeypatch.setattr(nodes, "TABLE_ENTRIES_MAX", 2)
    assert change(driver, 0, a=b"", b=b"") == "OK"
    assert change(driver, 1, c=b"") == "LIMIT_EXCEEDED"
    assert change(driver, 1, c=b"", a=None) == "OK"


def test_a_node_without_a_lease_changes_nothing(driver):
    """It may have been removed from the cluster or replaced."""
    driver.pass_ms(10_000, alive="b")
    assert change(driver, 0, "a", alice=b"") == "NODE_NOT_LIVE"
    assert change(driver, 0, "b", alice=b"") == "OK"


def test_a_snapshot_holds_the_table(driver, monkeypatch):
    """It has more entries than fit into one chunk of the snapshot."""
    monkeypatch.setattr(snapshot, "SLICE_RECORDS", 40)
    for version in range(3):
        change(driver, version, **{f"n{version}-{i}": bytes([i]) for i in range(30)})
    change(driver, 3, **{"n1-7": None, "n0-0": b"new"})
    twin = restore(list(FrozenState(driver.machine).chunks()))
    assert twin.table == driver.machine.table and len(twin.table.entries) == 89
    assert state_digest(twin) == state_digest(driver.machine) and state_sum(twin) == state_sum(driver.machine)
    before = len(driver.entries)
    change(driver, 4, **{"n2-2": b"later"})
    index, data = driver.entries[before]
    twin.apply(index, 1, data)
    assert state_sum(twin) == state_sum(driver.machine)


def test_nodes_notice_that_their_tables_differ(driver):
    """The versions are the same, and one value is not."""
    change(driver, 0, alice=b"1")
    right = state_sum(driver.machine)
    driver.machine.table = Table(1, {"alice": b"2"})
    assert state_sum(driver.machine) != right


def test_a_restored_cluster_keeps_the_table_above_every_previous_version(driver):
    """The old cluster may have made changes that are lost. A caller that saw them must read the table again."""
    change(driver, 0, alice=b"1")
    driver.machine.cluster_map = map_with()
    restored = begin_again(driver.machine, map_with(), wall_ms=WALL_MS)
    assert restored.table.entries == {"alice": b"1"} and restored.table.version > WALL_MS * 1_000
    driver.machine.table = restored.table._replace(version=2**52)
    assert begin_again(driver.machine, map_with(), wall_ms=WALL_MS).table.version > 2**52


class Untouchable(dict):
    """Entries that must not be read or copied."""

    def _touched(self, *_):
        raise AssertionError("somebody has read the entries of the table")

    __iter__ = __len__ = __getitem__ = keys = values = items = copy = _touched


def test_sessions_change_without_touching_the_table(driver):
    """So a table of any size costs a session nothing. Nor does it delay the start of a snapshot."""
    driver.machine.table = Table(1, Untouchable(alice=b"1"))
    driver.machine.apply(driver.index + 1, 1, encode_batch(driver.now_ms, 0, None, [CREATES]))
    assert "s" in driver.machine.sessions
    FrozenState(driver.machine).release()
    with pytest.raises(AssertionError):
        state_sum(driver.machine)


def test_the_largest_change_fits_into_the_smallest_entry():
    """A node sends its operations to the leader in groups that take at most half of an entry."""
    entry_bytes = next(f for f in fields(LimitsTable) if f.name == "entry_bytes_max").metadata["low"]
    each, rest = divmod(ops.TABLE_CHANGE_BYTES_MAX, ops.TABLE_CHANGES_MAX)
    changes = [("n", b"x" * (each - 1))] * (ops.TABLE_CHANGES_MAX - 1) + [("n", b"x" * (each + rest - 1))]
    assert ops.change_table.fields[1].allows(changes)
    assert len(pack(ops.change_table, ops.SEQ_MAX, ops.NUMBER_MAX, ops.NUMBER_MAX, changes)) < entry_bytes // 2


def test_level_2_has_larger_changes(driver):
    """At level 1 this machine must decide like the previous release."""
    many = [(f"client-{number}", b"x" * 100) for number in range(ops.BULK_CHANGES_MAX)]
    assert driver.do("a", ops.change_table_in_bulk, 0, many)[0] == "MALFORMED"

    members = [Member(node_id, "h:1") for node_id in "abc"]
    driver.raw(encode_map(1, members, {}, level=2, stamp_ms=driver.now_ms))
    assert driver.do("a", ops.change_table_in_bulk, 0, [*many, ("one-more", b"")])[0] == "MALFORMED"
    assert driver.do("a", ops.change_table_in_bulk, 0, many)[0] == "OK"
    assert driver.do("a", ops.change_table_in_bulk, 0, many)[0] == "VERSION_MISMATCH"
    assert driver.machine.table == Table(1, dict(many))


OWN_ENTRIES = {"gateway/a": b"{}", "wireguard-key": b"key"}


@pytest.mark.parametrize(("level", "answer"), [(3, "LIMIT_EXCEEDED"), (4, "OK")])
@pytest.mark.parametrize("name", OWN_ENTRIES)
def test_from_level_4_on_a_full_table_accepts_the_entries_of_the_cluster(driver, monkeypatch, name, level, answer):
    """Below that level, a replica of an earlier release refuses the same operation."""
    monkeypatch.setattr(nodes, "TABLE_ENTRIES_MAX", 2)
    assert change(driver, 0, a=b"", b=b"") == "OK"
    driver.change_map(level=level)
    assert change(driver, 1, **{name: OWN_ENTRIES[name]}) == answer


def test_a_table_over_its_limit_accepts_changes_that_need_no_room_and_the_reserve_is_bounded(driver, monkeypatch):
    monkeypatch.setattr(nodes, "TABLE_ENTRIES_MAX", 2)
    monkeypatch.setattr(nodes, "TABLE_RESERVE", 2)
    driver.change_map(level=4)
    assert change(driver, 0, a=b"", b=b"") == "OK"
    assert change(driver, 1, c=b"", **{"wireguard-key": b""}) == "LIMIT_EXCEEDED"
    assert change(driver, 1, **OWN_ENTRIES) == "OK"
    assert change(driver, 2, **{"gateway/b": b"{}"}) == "LIMIT_EXCEEDED"
    assert change(driver, 2, a=None, disabled=b"", b=b"new") == "OK"
    assert change(driver, 3, b=None) == "OK"
    assert change(driver, 4, c=b"") == "LIMIT_EXCEEDED"
