"""A node of a large cluster begins few handshakes at once, and peers that are hung or down keep no other out."""

import asyncio

import pytest

from raftstore.testing.waiting import until
from raftstore.transport import dialer
from raftstore.transport.interfaces import LinkLimits
from tests.support.links import NOWHERE, hung_process, make, running

LIMITS = LinkLimits(dial_delay_ms=600_000)
MEMBERS = [f"n{number:02}" for number in range(32)]


@pytest.mark.parametrize(("size", "at_once"), [(8, 7), (32, 2)])
async def test_only_a_large_cluster_takes_turns(pki, size, at_once):
    node = make(pki, MEMBERS[0], MEMBERS[:size], limits=LIMITS)
    with hung_process() as silent:
        async with running(node):
            node.links.follow(dict.fromkeys(MEMBERS[:size], (silent,)))
            await asyncio.sleep(1.5 * LIMITS.handshake_timeout_ms / 1000)
            assert node.links.counters["DIAL_FAILED"] == at_once


async def test_peers_that_are_hung_or_down_delay_no_other(pki, monkeypatch):
    connect = dialer.connect

    async def lose_packets_to_nowhere(resolved, timeout_s):
        if resolved[1] == NOWHERE:
            await asyncio.sleep(timeout_s)
            raise TimeoutError
        return await connect(resolved, timeout_s)

    monkeypatch.setattr(dialer, "connect", lose_packets_to_nowhere)
    node, healthy = (make(pki, name, MEMBERS, limits=LIMITS) for name in MEMBERS[:2])
    hung = MEMBERS[2:8]
    with hung_process() as silent:
        async with running(node, healthy):
            for name in hung:
                node.locate(name, silent)
            await asyncio.sleep(len(hung) * LIMITS.handshake_timeout_ms / 1000)  # Each has been silent once by then.
            node.links.drop(healthy.node_id)
            await until(lambda: len(node.handler.ups()) == 2, within_s=1)
