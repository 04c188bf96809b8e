"""The session store behaves like a dict, however much of it is packed, and a frozen state never changes."""

import gc
from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstore.ownership import sessions as module
from raftstore.ownership.records import ATTACHED, FROZEN, SessionRecord
from raftstore.ownership.sessions import ReplicaDiverged, Sessions
from tests.support.constants import draw_constants_from

draw_constants_from("raftstore/ownership/sessions.py")

IDS = ("a", "b" * 31, "c" * 32, "d" * 64, "e")


def record(session_id: str, version: int = 1, state: int = ATTACHED, owner: str = "n1") -> SessionRecord:
    return SessionRecord(
        session_id, state, owner, 1, version, "t\nudp\nx:1", 5, 2**53 + version, None, None, None, None,
        2**62 + 1, 0, False, "deny", 7,
    )  # fmt: skip


def sum_of(plain: dict[str, SessionRecord]) -> int:
    sessions = Sessions()
    assert sessions.add([tuple(plain[session_id]) for session_id in sorted(plain)])
    return sessions.sum()


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the store pack everything at once and merge in small steps, so that few records reach every path."""
    monkeypatch.setattr(module, "UNPACKED_KEPT", 0)
    monkeypatch.setattr(module, "PACK_MIN", 1)
    monkeypatch.setattr(module, "MERGE_MIN", 2)


WHAT = ("put", "remove", "pack", "freeze", "release")
STEPS = st.lists(st.tuples(st.sampled_from(WHAT), st.sampled_from(IDS)), max_size=60)


@settings(deadline=None, derandomize=True)
@given(steps=STEPS, kept=st.integers(0, 3))
def test_it_behaves_like_a_dict_whatever_is_packed_or_frozen(steps: list[tuple[str, str]], kept: int) -> None:
    """After every step the store has the content of a plain dict, and frozen states still have their old content.

    Its checksum is that of a new store with the same content.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "UNPACKED_KEPT", kept)
        patch.setattr(module, "PACK_MIN", 1)
        patch.setattr(module, "MERGE_MIN", 2)
        sessions, plain = Sessions(), dict[str, SessionRecord]()
        frozen, expected = [], []
        for version, (what, session_id) in enumerate(steps, 1):
            if what == "put":
                sessions[session_id] = plain[session_id] = record(session_id, version)
            elif what == "remove" and session_id in plain:
                del sessions[session_id], plain[session_id]
            elif what == "pack":
                sessions.pack_some()
            elif what == "freeze":
                frozen.append(sessions.freeze())
                expected.append(dict(plain))
            elif what == "release" and frozen:
                frozen.pop().release()
                expected.pop()
            assert {found.session_id: found for found in sessions.values()} == plain and len(sessions) == len(plain)
            assert set(sessions.ids()) >= set(plain)
            assert sorted(found.session_id for found in sessions.in_state(ATTACHED)) == sorted(plain)
            assert sessions.sum() == sum_of(plain)
            assert [session_id in sessions for session_id in IDS] == [session_id in plain for session_id in IDS]
            for one, then in zip(frozen, expected, strict=True):
                assert len(one) == len(then) and sorted(one) == sorted(then)
                assert {name: SessionRecord(name, *msgpack.unpackb(body)) for name, body in one.bodies()} == then
                assert one.sum() == sum_of(then)


@pytest.mark.usefixtures("small")
def test_a_corrupted_session_is_detected_when_a_snapshot_is_written() -> None:
    """One bit flips in a packed session that is never accessed."""
    sessions = Sessions()
    for session_id in IDS:
        sessions[session_id] = record(session_id)
    sessions.pack_some()
    body = bytearray(sessions._packed["e"])
    body[-1] ^= 1
    sessions._packed["e"] = bytes(body)
    with pytest.raises(ReplicaDiverged, match="changed in this node's memory"):
        list(sessions.freeze().bodies())


@pytest.mark.usefixtures("small")
def test_records_stay_in_the_order_of_their_creation_when_some_are_unpacked() -> None:
    """Neither a change nor packing moves a record, even if a frozen state was read in between."""
    sessions = Sessions()
    for session_id in IDS[:2]:
        sessions[session_id] = record(session_id)
    frozen = sessions.freeze()
    for session_id in IDS[:4]:
        sessions[session_id] = record(session_id, 2)
    frozen.release()
    sessions.pack_some()
    sessions[IDS[4]] = record(IDS[4])
    assert [found.session_id for found in sessions.values()] == list(IDS)
    sessions.pack_some()
    sessions.pack_some()
    assert list(IDS) == [found.session_id for found in sessions.values()]
    assert sessions[IDS[3]].state_version == 2


@pytest.mark.usefixtures("small")
def test_a_quick_check_finds_state_and_owner_in_packed_and_recent_records() -> None:
    """`in_state` and `may_match` find sessions whether or not their records are packed."""
    sessions = Sessions()
    sessions["a"] = record("a", state=FROZEN)
    sessions["b"] = record("b", owner="n10")
    sessions["c"] = record("c", state=FROZEN, owner="n10")
    sessions.pack_some()
    sessions.pack_some()
    sessions.freeze()
    sessions["d"] = record("d", state=FROZEN)
    assert [found.session_id for found in sessions.in_state(FROZEN)] == ["a", "c", "d"]
    look = sessions.may_match("n1", None)
    assert look("a") and look("d") and not look("b") and not look("nobody")
    sessions["b"] = record("b", 2)
    assert look("b")
    sessions.pack_some()
    assert not sessions._unpacked and look("a") and look("b") and look("d")
    assert [found.session_id for found in sessions.in_state(FROZEN)] == ["a", "c", "d"]


def test_records_are_added_in_bulk_but_none_twice() -> None:
    """`add` takes the records of a snapshot. It refuses a second record with the same id."""
    sessions = Sessions()
    assert sessions.add([record("a")[:], record("b")[:]])
    assert not sessions.add([record("a", 2)[:]])
    assert sessions["a"] == record("a") and len(sessions) == 2


class Watched(dict[str, Any]):
    """A dict that calls `look` after each change."""

    def __init__(self, content: dict[str, Any], look: Callable[[], None]) -> None:
        super().__init__(content)
        self._look = look

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self._look()

    def __delitem__(self, key: str) -> None:
        super().__delitem__(key)
        self._look()

    def pop(self, key: str, *default: Any) -> Any:
        found = super().pop(key, *default)
        self._look()
        return found


def test_recent_changes_stay_unpacked_and_older_ones_are_packed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store keeps the newest few records unpacked. It packs the oldest first, several at a time."""
    monkeypatch.setattr(module, "UNPACKED_KEPT", 3)
    monkeypatch.setattr(module, "PACK_MIN", 2)
    sessions = Sessions()
    for session_id in IDS[:4]:
        sessions[session_id] = record(session_id)
    sessions.pack_some()
    assert list(sessions._unpacked) == list(IDS[:4])
    sessions[IDS[4]] = record(IDS[4])
    sessions.pack_some()
    assert list(sessions._unpacked) == list(IDS[2:]) and list(sessions._packed) == list(IDS[:2])
    assert sessions.ids() == IDS and [found.session_id for found in sessions.values()] == list(IDS)


@pytest.mark.usefixtures("small")
def test_another_thread_is_never_shown_an_older_record_again() -> None:
    """Checks after every single change of the store's parts, because another thread may read between any two."""
    sessions, seen = Sessions(), [0]

    def look() -> None:
        seen.append(sessions["s"].state_version)

    sessions["s"] = record("s", 1)
    sessions._packed = Watched(sessions._packed, look)
    sessions._unpacked = Watched(sessions._unpacked, look)
    sessions._unmerged = Watched(sessions._unmerged, look)
    frozen = sessions.freeze()
    sessions["s"] = record("s", 2)
    sessions["s"] = record("s", 3)
    frozen.release()
    sessions.pack_some()
    assert sessions["s"].state_version == 3 and not sessions._unpacked
    frozen = sessions.freeze()
    sessions["s"] = record("s", 4)
    sessions.pack_some()
    assert sessions._unmerged and not sessions._unpacked
    sessions["s"] = record("s", 5)
    frozen.release()
    sessions.pack_some()
    assert sessions["s"].state_version == 5 and not sessions._unpacked and not sessions._unmerged
    sessions._unmerged = Watched(sessions._unmerged, look)
    frozen = sessions.freeze()
    sessions["s"] = record("s", 6)
    sessions.pack_some()
    sessions["s"] = record("s", 7)
    frozen.release()
    sessions.pack_some()
    sessions.pack_some()
    assert seen == sorted(seen) and seen[-1] == 7 and len(sessions) == 1 and not sessions._unmerged


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("is_read", [False, True])
def test_another_thread_finds_a_removed_session_as_it_was_last_or_not_at_all(is_read: bool) -> None:
    """An older, packed record must not reappear while the newest one is being removed."""
    sessions = Sessions()
    sessions["s"] = record("s", 1)
    sessions.pack_some()
    sessions["s"] = record("s", 2)
    seen = []

    def look() -> None:
        seen.append(sessions.get("s"))

    if is_read:
        sessions.freeze()
    for name in ("_packed", "_unpacked", "_unmerged"):
        setattr(sessions, name, Watched(getattr(sessions, name), look))
    del sessions["s"]
    assert seen[0] == record("s", 2) and set(seen[1:]) == {None} and "s" not in sessions and len(sessions) == 0


@pytest.mark.usefixtures("small")
def test_changes_while_a_frozen_state_is_read_add_no_work_for_the_garbage_collector() -> None:
    """Meanwhile the store packs changed records separately. It merges them later, a few at a time."""
    sessions = Sessions()
    for session_id in IDS:
        sessions[session_id] = record(session_id)
    sessions.pack_some()
    frozen = sessions.freeze()
    for version in (2, 3):
        for session_id in IDS:
            sessions[session_id] = record(session_id, version)
            sessions.pack_some()
    sessions.pack_some()
    assert not sessions._unpacked and set(sessions._unmerged) == set(IDS)
    assert not any(map(gc.is_tracked, sessions._unmerged.values()))
    assert {SessionRecord(name, *msgpack.unpackb(body)).state_version for name, body in frozen.bodies()} == {1}
    assert {found.state_version for found in sessions.values()} == {3}
    frozen.release()
    sessions.pack_some()
    assert 0 < len(sessions._unmerged) < len(IDS)
    for _ in IDS:
        sessions.pack_some()
    assert not sessions._unmerged and set(sessions._packed) == set(IDS)
    assert {found.state_version for found in sessions.values()} == {3}
