"""Listing sessions: what pages contain while sessions come and go, and how little each loop iteration does."""

import asyncio
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstore.errors import InvalidArgument, Unavailable
from raftstore.node.requests import listing
from raftstore.node.requests.listing import IDS_AT_ONCE, LISTINGS_MAX, RECORDS_AT_ONCE, Listings
from raftstore.ownership import SessionRecord
from raftstore.ownership import sessions as sessions_module
from raftstore.ownership.sessions import Sessions
from raftstore.types import Reason, Session, SessionState
from tests.support.constants import draw_constants_from

draw_constants_from("raftstore/node/requests/listing.py")

IDS = [f"{number:02d}" for number in range(24)]


def record(session_id: str, owner: str = "a", state: int = SessionState.ATTACHED) -> SessionRecord:
    return SessionRecord(
        session_id, state, owner, 1, 1, "t\nudp\nx:1", 5, 99, None, None, None, None, 7, 0, False, "deny", 7
    )


def machine_of(sessions: Any) -> Any:
    return SimpleNamespace(sessions=sessions, nodes={}, clock_ms=0)


async def all_pages(listings: Listings, limit: int, owner: str | None = None, state: str | None = None) -> list[str]:
    """Read one page after the other, as every client does."""
    found: list[Session] = []
    while True:
        after = found[-1].session_id if found else None
        page = await listings.page(owner, state, limit, after)
        found += page
        if len(page) < limit:
            return [session.session_id for session in found]


# A session id and its new owner, or None if it is removed.
CHANGE = st.tuples(st.sampled_from(IDS), st.sampled_from(("a", "b", None)))


@pytest.mark.real_clock
@settings(deadline=None, derandomize=True)
@given(
    begin=st.dictionaries(st.sampled_from(IDS), st.sampled_from("ab")),
    changes=st.lists(st.lists(CHANGE, max_size=4), max_size=60),
    limit=st.integers(1, 7),
    owner=st.sampled_from(("a", None)),
    new_max=st.integers(1, 9),
)
def test_pages_have_every_session_exactly_once_while_others_come_and_change(
    begin: dict[str, str], changes: list[list[tuple[str, str | None]]], limit: int, owner: str | None, new_max: int
) -> None:
    """Applies the same changes to a plain dictionary, between any two loop iterations, and compares."""

    async def main() -> None:
        sessions, plain = Sessions(), dict(begin)
        for session_id, its_owner in begin.items():
            sessions[session_id] = record(session_id, its_owner)
        listings = Listings(lambda: machine_of(sessions))

        def expected() -> set[str]:
            return {session_id for session_id, its_owner in plain.items() if owner in (None, its_owner)}

        for some in [changes, changes[::-1]]:  # The second listing reuses the sorted ids from the first.
            stayed, ever = expected(), expected()
            listed = asyncio.ensure_future(all_pages(listings, limit, owner))
            for group in some:
                for session_id, its_owner in group:
                    if its_owner is not None:
                        sessions[session_id] = record(session_id, its_owner)
                        plain[session_id] = its_owner
                    elif plain.pop(session_id, None):
                        del sessions[session_id]
                    stayed &= expected()
                    ever |= expected()
                sessions.pack_some()
                await asyncio.sleep(0)
                if listed.done():
                    break
            found = await listed
            assert found == sorted(set(found))
            assert stayed <= set(found) <= ever
        assert await all_pages(listings, limit, owner) == sorted(expected())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(listing, "IDS_AT_ONCE", 3)
        patch.setattr(listing, "RECORDS_AT_ONCE", 2)
        patch.setattr(sessions_module, "PAGE_IDS_MAX", 3)
        patch.setattr(sessions_module, "CHANGED_MAX", new_max)
        patch.setattr(sessions_module, "UNPACKED_KEPT", 2)
        patch.setattr(sessions_module, "PACK_MIN", 1)
        asyncio.run(main())


class CountedSessions:
    """Sessions that count how many ids are examined and how many records are read."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self.looks = self.reads = 0

    @property
    def order(self) -> Any:
        return self._sessions.order

    @order.setter
    def order(self, order: Any) -> None:
        self._sessions.order = order

    def __contains__(self, session_id: str) -> bool:
        self.reads += 1
        return session_id in self._sessions

    def get(self, session_id: str) -> SessionRecord | None:
        self.reads += 1
        return self._sessions.get(session_id)

    def may_match(self, owner: str | None, state: int | None) -> Callable[[str], bool]:
        look = self._sessions.may_match(owner, state)
        return lambda session_id: self._count() and look(session_id)

    def freeze(self) -> Any:
        return CountedIds(self._sessions.freeze(), self._count)

    def _count(self) -> bool:
        self.looks += 1
        return True


class CountedIds:
    """A frozen state that counts how many ids are taken from it."""

    def __init__(self, frozen: Any, count: Callable[[], bool]) -> None:
        self._frozen, self._count = frozen, count
        self.release = frozen.release

    def __iter__(self) -> Iterator[str]:
        return (session_id for session_id in self._frozen if self._count())


@pytest.mark.parametrize("owner", ["a", "b", None])
async def test_each_loop_iteration_does_one_slice_however_many_callers_list(owner: str | None) -> None:
    """Many callers list concurrently while sessions are created. In one case the owner has only one session."""
    sessions = Sessions()
    sessions.add(record(f"{n * 7_919 % 6_000:05d}", "b" if n == 5 else "a") for n in range(6_000))
    counted = CountedSessions(sessions)
    listings = Listings(lambda: machine_of(counted))
    work = asyncio.gather(*(listings.page(owner, None, 1_000, None) for _ in range(LISTINGS_MAX)))
    most_looks = most_reads = turns = 0
    while not work.done():
        counted.looks = counted.reads = 0
        await asyncio.sleep(0)
        most_looks, most_reads = max(most_looks, counted.looks), max(most_reads, counted.reads)
        turns += 1
        if turns <= 100:  # New sessions are not packed yet, so listing must read their records to see the owner.
            sessions[f"new-{turns}"] = record(f"new-{turns}")
    assert {len(page) for page in await work} == {1 if owner == "b" else 1_000}
    assert 0 < most_looks <= IDS_AT_ONCE and 0 < most_reads <= RECORDS_AT_ONCE


async def test_a_listing_over_the_limit_is_refused_with_a_reason_and_leaves_the_others_alone() -> None:
    """A cancelled listing makes room for another one."""
    sessions = Sessions()
    sessions["s"] = record("s")
    listings = Listings(lambda: machine_of(sessions))
    under_way = [asyncio.ensure_future(listings.page(None, None, 1, None)) for _ in range(LISTINGS_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(Unavailable, match="32 session listings are in progress") as refused:
        await listings.page(None, None, 1, None)
    assert refused.value.reason is Reason.OVERLOADED
    under_way[0].cancel()
    with pytest.raises(asyncio.CancelledError):
        await under_way[0]
    assert len(await listings.page(None, None, 1, None)) == 1
    assert [len(page) for page in await asyncio.gather(*under_way[1:])] == [1] * (LISTINGS_MAX - 1)


async def test_finished_listings_cost_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sorted ids are dropped once many sessions have been added. The next listing sorts them again."""
    monkeypatch.setattr(sessions_module, "CHANGED_MAX", 3)
    sessions = Sessions()
    listings = Listings(lambda: machine_of(sessions))
    assert await all_pages(listings, 5) == [] and sessions.order is not None
    for session_id in "dcba":
        assert sessions.order is not None
        sessions[session_id] = record(session_id)
    assert sessions.order is None
    assert await all_pages(listings, 1) == ["a", "b", "c", "d"]


async def test_pages_are_filtered_by_owner_and_state() -> None:
    """The state may be given by its name. An unknown name is refused."""
    sessions = Sessions()
    for number, session_id in enumerate("fedcba"):
        state = SessionState.FROZEN if number % 3 == 0 else SessionState.ATTACHED
        sessions[session_id] = record(session_id, "ab"[number % 2], state)
    listings = Listings(lambda: machine_of(sessions))
    assert await all_pages(listings, 2) == list("abcdef")
    assert await all_pages(listings, 2, owner="b") == ["a", "c", "e"]
    assert await all_pages(listings, 2, state="FROZEN") == ["c", "f"]
    assert await all_pages(listings, 2, owner="b", state="FROZEN") == ["c"]
    for field, arguments in {"limit": (None, None, 1_001), "state": (None, "GONE", 1)}.items():
        with pytest.raises(InvalidArgument) as refused:
            await listings.page(*arguments, None)
        assert refused.value.field == field
