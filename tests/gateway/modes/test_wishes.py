"""When a mode wants to fetch a client. There is no gateway here: each test feeds the mode its inputs."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

from raftstore.gateway.modes.balanced import Balanced, Heard
from raftstore.gateway.modes.floating import Floating
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE

AWAY = NOWHERE._replace(remote="198.51.100.8:1")
ALICE = SimpleNamespace(session_id="alice", last_binding=AWAY)


def context_of_healthy_gateway(**more):
    usual = {"takes_clients": lambda: True, "is_leaving": lambda: False, "cluster_map": lambda: None}
    return SimpleNamespace(node_id="vpn-1", **usual | more)


async def balanced_with_proof():
    """Return the mode and its context, after alice has completed a handshake here."""
    loops = []
    context = context_of_healthy_gateway(
        lease_ns=lambda: 3_600 * 10**9,
        clients=lambda: {"alice": b"key"},
        is_installed=lambda session_id: False,
        note_heard=lambda: None,
        enqueue=lambda session_id: None,
        repeat=lambda name, work, pause_s: loops.append(work),
    )
    mode = Balanced(context, SimpleNamespace(listen=AsyncMock(return_value=Heard({"alice": AWAY.remote}, ()))))
    mode.start()
    [listen] = loops
    await listen()
    assert mode.fetch_with(ALICE) == AWAY
    return mode, context


async def test_a_proof_does_not_outlive_the_key_with_which_it_was_made():
    """Otherwise anyone who stole the old key could pull the client away from its gateway."""
    mode, _ = await balanced_with_proof()
    mode.forget("alice")
    assert mode.fetch_with(ALICE) is None
    assert mode.install_with("alice") is None


async def test_a_proof_fetches_once_even_if_the_client_is_gone_before_it_is_installed():
    mode, _ = await balanced_with_proof()
    mode.note_fetched("alice", AWAY._replace(remote="192.0.2.77:1"))  # a fetch by an earlier proof
    assert mode.fetch_with(ALICE) == AWAY
    mode.note_fetched("alice", AWAY)
    assert mode.fetch_with(ALICE) is None


async def test_a_drained_gateway_fetches_no_client_that_the_balancer_still_sends():
    mode, context = await balanced_with_proof()
    context.is_leaving = lambda: True
    assert mode.fetch_with(ALICE) is None


async def test_a_drained_holder_of_the_virtual_ip_fetches_no_client():
    announced = asyncio.Event()
    context = context_of_healthy_gateway(owned_epoch=lambda session_id: 1, enqueue_all=announced.set)
    mode = Floating(context, announce=AsyncMock())
    mode.carry_own(ADDRESS)
    await announced.wait()
    assert mode.fetch_with(ALICE) == AWAY
    context.is_leaving = lambda: True
    assert mode.fetch_with(ALICE) is None
    mode.close()
