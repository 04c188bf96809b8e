"""A stopping gateway waits for its clients to be fetched only while another gateway could fetch them."""

import asyncio
import contextlib

import pytest

from raftstore.gateway.modes.mode import NETWORK_LEAVES_S
from raftstore.testing.waiting import until
from tests.gateway.floating_rig import NAMES, Cloud, holder
from tests.support.data_path import cut_off, drain, gateways, serve

pytestmark = pytest.mark.slow

SHORT_LEASE = {"lease_ttl_ms": 10_000, "short_lease_ms": 1_600}


@contextlib.asynccontextmanager
async def during_a_stop(takeover="auto", **settings):
    """Stop the holder, whose successor gets the virtual IP and fetches nothing. The stop must end after the block."""
    cloud = Cloud()
    async with gateways(3, mode=cloud.mode, takeover=takeover, **settings) as paths:
        await serve(paths, *NAMES)
        first = await until(lambda: holder(cloud, paths))
        others = {path.node.node_id: path for path in paths if path is not first}
        cloud.hanging.update(others)
        stopping = asyncio.create_task(first.stop(drain=True))
        await until(lambda: cloud.asked[-1] in others)
        successor = others.pop(cloud.asked[-1])
        [third] = others.values()
        cloud.hanging.remove(third.node.node_id)
        yield first, successor, third
        await until(stopping.done, "the holder has stopped", within_s=NETWORK_LEAVES_S / 2)
        await stopping


async def test_the_last_successor_leaves():
    async with during_a_stop() as (_, successor, third):
        await drain(third.node)
        await successor.stop(drain=True)


async def test_the_last_successor_dies():
    async with during_a_stop() as (first, successor, third):
        await drain(third.node)
        cut_off([first, successor, third], successor)


async def test_the_successor_dies_together_with_the_majority():
    """Nobody can end the successor's logged lease early, and the stop does not wait for its expiry either."""
    async with during_a_stop(timing=SHORT_LEASE) as (first, successor, third):
        cut_off([first, successor, third], successor, third)
    assert first.node._runtime.is_node_live(successor.node.node_id)


async def test_the_successor_dies_and_only_an_operator_could_replace_it():
    async with during_a_stop(takeover="manual") as (first, successor, third):
        cut_off([first, successor, third], successor)


async def test_the_stop_waits_for_a_gateway_that_replaces_the_successor():
    """The stopping node is part of the majority that this takeover needs."""
    async with during_a_stop() as (first, successor, third):
        cut_off([first, successor, third], successor)
        await until(lambda: third.kernel.keys() >= set(NAMES))
