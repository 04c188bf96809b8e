"""An overloaded node refuses callers, but still does the work that comes with its lease."""

import asyncio

import pytest

from raftstore import Reason, Unavailable, local_cluster
from raftstore.core import proposals
from raftstore.node import gateway_api
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.testing.waiting import until
from tests.support.data_path import (
    carrier,
    cut_off,
    fill_disk,
    fill_queue,
    gateways,
    is_healthy,
    names_for,
    order_failover,
    serve,
    until_session,
)

pytestmark = pytest.mark.slow


async def test_clients_leave_a_gateway_that_is_low_on_space_and_no_new_ones_arrive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    async with gateways(3) as paths:
        short = paths[2]
        old, new = names_for(paths, "vpn-3", 2)
        await serve(paths, old)
        await fill_disk(short.node)
        await until(lambda: carrier(paths, old) in paths[:2])
        await until(lambda: not any(is_healthy(path, short) for path in paths))
        await serve(paths, new)
        await until(lambda: carrier(paths, new) in paths[:2])
        assert not short.has_given_up


async def test_gateways_stay_ready_and_fetch_clients_when_all_disks_are_low_on_space():
    async with gateways(3) as paths:
        (name,) = names_for(paths, "vpn-3")
        await serve(paths, name)
        for path in paths:
            await fill_disk(path.node)
        await until(lambda: all("disk is low on space" in str(path.node.status()["warnings"]) for path in paths))
        await until(lambda: all(passed for path in paths for _, passed, _ in path.node.ready()))
        assert all(path.node.status()["ready"] for path in paths)
        await paths[0].engine.store.fetch(name, NOWHERE)
        await until(lambda: carrier(paths, name) is paths[0])


@pytest.mark.parametrize("fill", [fill_disk, fill_queue])
async def test_an_overloaded_gateway_renews_its_sessions_and_can_be_drained(
    fill, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 3_600_000)  # Keep the client from moving automatically.
    async with gateways(3, sessions={"ttl_default_ms": 4_000, "ttl_max_ms": 4_000}) as paths:
        (name,) = names_for(paths, "vpn-3")
        await serve(paths, name)
        owner = carrier(paths, name)
        await fill(owner.node)
        before = await until_session(owner, name, lambda session: True)
        await until_session(owner, name, lambda session: session.expires_at_ms > before.expires_at_ms)
        with pytest.raises(Unavailable) as refusal:
            await owner.node.create("stranger")
        assert refusal.value.reason is Reason.OVERLOADED
        assert (await owner.node.drain())["failed"] == 0
        await until(lambda: carrier(paths, name) not in (None, owner))


async def test_a_program_can_keep_and_end_its_sessions_on_a_nearly_full_disk() -> None:
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        await node.create("alice")
        await fill_disk(node)
        await node.reattach("alice", expected_version=1, binding=NOWHERE)
        await node.renew("alice", expected_version=2)
        await node.detach("alice", expected_version=3)
        await node.terminate("alice", expected_version=4)
        with pytest.raises(Unavailable, match="disk space is low"):
            await node.create("alice", expected_version=5)
        with pytest.raises(Unavailable, match="disk space is low"):
            await node.change_table(node.table().version, {"name": b"value"})


async def test_attach_fetches_no_session_to_a_node_that_is_low_on_space() -> None:
    async with local_cluster(3) as nodes:
        session = await nodes["vpn-1"].create("alice", binding=NOWHERE)
        await fill_disk(nodes["vpn-2"])
        with pytest.raises(Unavailable, match="disk space is low"):
            await nodes["vpn-2"].attach("alice", binding=NOWHERE, nonce=1, timeout_ms=30_000, create=True)
        assert await nodes["vpn-1"].get("alice") == session


async def test_gateways_that_are_all_low_on_space_take_over_from_a_lost_one() -> None:
    async with gateways(3) as paths:
        (name,) = names_for(paths, "vpn-3")
        await serve(paths, name)
        lost = carrier(paths, name)
        others = [path for path in paths if path is not lost]
        for path in others:
            await fill_disk(path.node)
        cut_off(paths, lost)
        await asyncio.wait_for(order_failover(others[0].node, lost.node.node_id), 60)
        await until(lambda: carrier(others, name))


async def test_the_reserve_has_a_limit_too() -> None:
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        await fill_queue(node)
        node._runtime.core.proposals._pending_ops_max = -proposals.PRIORITY_OPS_MAX
        with pytest.raises(Unavailable, match="too many operations"):
            await node._with_priority().create("alice")


@pytest.mark.parametrize("count", [1, 100], ids=["few", "bulk"])
async def test_a_nearly_full_disk_refuses_only_table_changes_that_need_space(count):
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        on, off = ([f"{prefix}/{number}" for number in range(count)] for prefix in ("on", "off"))
        await node.change_table(0, dict.fromkeys(on, b"x"))
        await fill_disk(node)
        await node.change_table(1, dict.fromkeys(on) | dict.fromkeys(off, b"x"))
        await node.change_table(2, {"wireguard-key": b"new"} | dict.fromkeys(off, b"y"))
        with pytest.raises(Unavailable, match="disk space is low"):
            await node.change_table(3, dict.fromkeys(on) | {"new": b"x"})  # It deletes only keys that do not exist.
        await node.change_table(3, dict.fromkeys(off))
        assert list(node.table().entries) == ["wireguard-key"]
