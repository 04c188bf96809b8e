"""Tests what a server does when it loses a session, without waiting for a lease."""

import pytest

from raftstore import Binding, SessionHandle, SessionHost, local_cluster

BINDING = Binding("tunnel-1", "udp", "198.51.100.7:51820")


@pytest.mark.asyncio
async def test_a_lost_session_is_cleaned_up() -> None:
    async with local_cluster(1) as nodes:
        node, closed = nodes["vpn-1"], []

        def on_release(handle: SessionHandle) -> None:
            closed.append(handle.reason)

        host = SessionHost(node, on_release=on_release, release_veto=False)
        handle = await host.login("alice", binding=BINDING)

        version = handle.session.state_version
        await node.detach("alice", expected_version=version, reason="LEASE_LAPSED")

        assert not handle.is_live
        assert closed == ["LEASE_LAPSED"]
