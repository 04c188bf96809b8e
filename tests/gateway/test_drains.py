"""Gateway drains on real nodes: refused, forced, during shutdown, and canceled."""

import pytest

from raftstore import InvalidArgument, Rejected, Unavailable
from raftstore.testing.waiting import until
from tests.support.data_path import POLL_S, carrier, gateways, is_healthy, names_for, serve


async def break_others(paths):
    """Make the first gateway serve a client and be the only one that works. Return the client's session id."""
    first, *others = paths
    (name,) = names_for(paths, first.node.node_id)
    await serve(paths, name)
    for path in others:
        path.trouble = "its firewall drops all packets"
    await until(lambda: not any(is_healthy(first, path) for path in others) and carrier(paths, name) is first)
    return name


async def test_the_only_working_gateway_is_emptied_only_by_force_and_serves_again_without_a_restart():
    async with gateways(3, timing={"lease_ttl_ms": 10_000}) as paths:
        first, *others = paths
        name = await break_others(paths)
        with pytest.raises(Unavailable, match=r"vpn-1 is a working gateway.* vpn-2 or vpn-3, which .*--force"):
            await first.node.drain()
        with pytest.raises(InvalidArgument, match="force"):
            await first.node.drain(force="no")
        assert first.node.owns(name) and first.node.status()["ready"]

        assert (await first.node.drain(force=True))["moved"] == 1
        await until(lambda: carrier(paths, name) in others)
        second = carrier(paths, name)
        await first.node.asked_by("alice").undrain()
        await until(lambda: first.node.status()["ready"])
        async for event in second.node.events():
            if event["event"] == "NodeUndrained":
                assert (event["node"], event["op"], event["asked_by"]) == ("vpn-1", "undrain", "alice")
                break

        async def is_back():
            session = await second.node.get(name)
            if session.owner == second.node.node_id:
                await second.node.migrate(name, expected_version=session.state_version, to="vpn-1")
            return carrier(paths, name) is first

        await until(is_back, poll_s=POLL_S, forgiven=(Rejected,))


async def test_the_only_working_gateway_hands_its_clients_over_when_it_stops():
    async with gateways(3, timing={"lease_ttl_ms": 10_000}) as paths:
        name = await break_others(paths)
        await paths[0].stop(drain=True)
        assert (await paths[1].node.get(name, timeout_ms=20_000)).owner != "vpn-1"
