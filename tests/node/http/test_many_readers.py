"""Clients that read heavily: each may run a few listings, and each event loop iteration does bounded work."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftstore.client import Client
from raftstore.config import Address, ApiEndpoint
from raftstore.errors import Unavailable
from raftstore.node.http.sessions import LISTINGS_PER_CLIENT_MAX, WRITTEN_AT_ONCE
from raftstore.testing.waiting import until
from raftstore.transport.tls import client_context
from raftstore.types import Reason
from tests.support.fake_node import FakeNode
from tests.support.serving import LOOPS, Api, Pki, run_on, serving


async def test_each_client_has_its_own_bound_on_listings(tmp_path: Path) -> None:
    """The server refuses a listing over the limit. It still serves other clients, and later this one."""
    pki = Pki(tmp_path)
    node = FakeNode()
    node.hold = asyncio.Event()
    endpoint = ApiEndpoint("tcp", None, Address("127.0.0.1", 0))
    async with (
        Api(node, endpoint, pki.server()) as server,
        Client(f"https://127.0.0.1:{server.port}", client_context(pki.files("operator"))) as client,
        Client(f"https://127.0.0.1:{server.port}", client_context(pki.files("vpn-1"))) as other,
    ):
        under_way = [asyncio.ensure_future(client.list_sessions()) for _ in range(LISTINGS_PER_CLIENT_MAX)]
        await until(lambda: node.running == LISTINGS_PER_CLIENT_MAX)
        with pytest.raises(Unavailable, match="8 session listings are in progress for operator") as refused:
            await client.list_sessions()
        assert refused.value.reason is Reason.OVERLOADED
        under_way.append(asyncio.ensure_future(other.list_sessions()))
        await until(lambda: node.running == LISTINGS_PER_CLIENT_MAX + 1)
        node.hold.set()
        assert await asyncio.gather(*under_way) == [[]] * len(under_way)
        assert await client.list_sessions() == []


@pytest.mark.parametrize("loop", LOOPS)
def test_each_loop_iteration_does_bounded_work_for_readers(tmp_path: Path, loop: Any) -> None:
    """Under many concurrent reads, each iteration handles a bounded number of sessions or one status request."""

    class CountedNode(FakeNode):
        work = 0

        def preferred_owner(self, session_id: str) -> str | None:
            self.work += 1
            return super().preferred_owner(session_id)

        def status(self) -> dict[str, Any]:
            self.work += WRITTEN_AT_ONCE
            return super().status()

    async def main() -> None:
        node = CountedNode()
        for number in range(1_000):
            await node.create(f"s{number}")
        async with serving(tmp_path, node) as served:
            paths = ["/v1/sessions?limit=1000", "/v1/status", "/metrics"] * LISTINGS_PER_CLIENT_MAX
            work = asyncio.gather(*(served.text(path) for path in paths))
            most = 0
            while not work.done():
                node.work = 0
                await asyncio.sleep(0)
                most = max(most, node.work)
            assert {status for status, _ in await work} == {200}
            assert most == WRITTEN_AT_ONCE

    run_on(loop, main())
