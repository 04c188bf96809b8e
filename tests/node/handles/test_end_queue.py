"""A call of `end` that waits in vain behind others says what is in its way."""

import asyncio

import pytest

from raftstore import Reason, Unavailable
from raftstore.host.slots import END_SLOTS_MAX
from raftstore.testing.waiting import until
from tests.node.handles.rig import servers

pytestmark = pytest.mark.usefixtures("without_tls")


@pytest.mark.parametrize("is_at_owner", [True, False])
async def test_the_refusal_names_the_releases_that_hang(is_at_owner):
    stuck = [f"stuck-{number}" for number in range(END_SLOTS_MAX)]
    begun = set()
    may_return = asyncio.Event()

    async def on_release(handle):
        begun.add(handle.session_id)
        await may_return.wait()

    async with servers(on_release=on_release) as (owner, other, _):
        caller = owner if is_at_owner else other
        healthy = await owner.login("healthy")
        for name in stuck:
            await owner.login(name)
        ends = asyncio.gather(*(caller.host.end(name) for name in stuck))
        await until(lambda: begun == set(stuck))
        with pytest.raises(
            Unavailable, match=f"other calls of end are waiting for on_release at {owner.id}"
        ) as refusal:
            await caller.host.end("healthy", timeout_ms=500)
        assert refusal.value.reason is Reason.OVERLOADED and healthy
        may_return.set()
        assert await ends == [True] * len(stuck)
