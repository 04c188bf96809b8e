"""Listing the sessions whose id begins with a prefix."""

from types import SimpleNamespace

import pytest

from raftstore import InvalidArgument
from raftstore.client import Client
from raftstore.local import LocalNode
from raftstore.node.requests.listing import Listings, Turns
from raftstore.ownership import SessionRecord
from raftstore.ownership.sessions import Sessions
from tests.node.one_node import config_in

LONGEST = "boa".ljust(64, "~")
IDS = sorted(["!", "!!", "a+b", "boa~~", LONGEST, "bob", "bob!", "bob/", "bob/0", "bob/1", "bob/2", "bobby/0", "~"])


@pytest.mark.parametrize("door", ["node", "client"])
async def test_the_pages_have_exactly_the_ids_with_the_prefix(tmp_path, door):
    async with (
        LocalNode(config_in(tmp_path), "vpn-1", insecure=True) as node,
        Client(f"unix:{tmp_path}/api.sock") as client,
    ):
        asked = node if door == "node" else client
        for session_id in IDS:
            await node.create(session_id)
        for prefix in ("", "!", "a+", "bob", "bob!", "bob/", "bob/1", "c", "~", LONGEST):
            for after in (None, "a", "bob", "bob/0", "bob/2", "z"):
                expected = [one for one in IDS if one.startswith(prefix) and one > (after or "")]
                page = await asked.list_sessions(prefix=prefix, after=after, limit=2)
                assert [one.session_id for one in page] == expected[:2], (prefix, after)
        assert await asked.list_sessions(prefix="bob/", state="ATTACHED") == []
        for typed in ("Bob Smith", "José", b"bob/", 0, "b" * 65):
            with pytest.raises(InvalidArgument, match=r"^prefix: (?!is an unknown)"):
                await asked.list_sessions(prefix=typed)


async def test_other_ids_are_not_scanned(monkeypatch):
    """Even a filter that nothing passes ends with the prefix."""
    sessions = Sessions()
    for session_id in (f"user-{number:04}/0" for number in range(5_000)):
        fields = (1, "a", 1, 1, "t\nudp\nx:1", 5, 99, None, None, None, None, 7, 0, False, "deny", 7)
        sessions[session_id] = SessionRecord(session_id, *fields)
    listings = Listings(lambda: SimpleNamespace(sessions=sessions))
    await listings.page(None, None, 1, None)  # This sorts the ids.
    slices = []

    async def count(self):
        slices.append(self)

    monkeypatch.setattr(Turns, "next", count)
    assert await listings.page("b", None, 100, None, "user-2500/") == []
    assert len(slices) == 2
