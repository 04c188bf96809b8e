"""The rules of `balanced` mode, with real nodes. Each test controls what the data paths receive."""

import asyncio
import contextlib

import pytest

from raftstore.gateway.checks import Fault
from raftstore.gateway.modes import balanced
from raftstore.gateway.modes.balanced import Balanced, Heard
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.testing.waiting import until
from tests.support.data_path import carrier, change, drain, gateways, is_healthy, names_for, serve

HOME = "198.51.100.7:1"  # where the fake data path first sees a new client
AWAY = "198.51.100.8:1"


class Listener:
    def __init__(self):
        self.proofs = {}
        self.senders = set()  # These keep sending.
        self.calls = []
        self.looks = 0
        self.error = None

    async def listen(self):
        self.looks += 1
        if self.error:
            raise self.error
        proofs, self.proofs = self.proofs, {}
        return Heard(proofs, self.senders)

    async def call(self, session_id, remote):
        self.calls.append((session_id, remote))

    async def has_looked(self, times=5):
        looks = self.looks
        await until(lambda: self.looks > looks + times)


@contextlib.asynccontextmanager
async def balanced_gateways(**settings):
    """Three gateways, each of which has its `listener`."""
    listeners = {}

    def mode(context):
        return Balanced(context, listeners.setdefault(context.node_id, Listener()))

    async with gateways(3, mode=mode, **settings) as paths:
        for path in paths:
            path.listener = listeners[path.node.node_id]
        yield paths


@contextlib.asynccontextmanager
async def site():
    """Three gateways. The first serves alice, and all of them know her endpoint."""
    async with balanced_gateways(takeover="auto") as paths:
        await serve(paths, "alice")
        for path in paths:
            await until(lambda path=path: HOME in path.engine.mode._clients_at)
        yield sorted(paths, key=lambda path: path is not carrier(paths))


async def test_a_proof_moves_a_client_immediately_and_is_used_once():
    async with site() as paths:
        first, second, _ = paths
        for taker in (second, first):  # The second move happens seconds after the first.
            taker.listener.proofs["alice"] = AWAY
            await until(lambda taker=taker: carrier(paths) is taker)
            await taker.listener.has_looked()
            assert taker.places.count(AWAY) == 1  # A second setup would discard the proof's session.
            assert not taker.engine.loops.last_errors
        assert second.next_step("alice", await second.node.get("alice")) is None


async def test_a_fetch_consumes_its_proof_before_the_client_is_installed():
    """Another gateway may fetch the client in between, and the old proof would pull it back."""
    async with site() as (_, second, _):
        sessions = second.engine.reconciler._sessions
        async with sessions.lock("alice"):  # The installation waits for it.
            second.listener.proofs["alice"] = AWAY
            await until(lambda: second.node.owns("alice"))
            await second.listener.has_looked()
            assert "alice" not in second.installed
            assert second.engine.mode.fetch_with(await second.node.get("alice")) is None


async def test_hints_move_no_client_and_cause_one_round_of_handshakes_per_epoch():
    async with site() as paths:
        first, second, third = paths
        for path in (first, second):
            path.listener.senders = {HOME, "203.0.113.9:4444"}
            await path.listener.has_looked()
        assert (first.listener.calls, second.listener.calls) == ([], [("alice", HOME)])
        assert first.node.owned_epoch("alice") == 1
        third.listener.proofs["alice"] = HOME
        await until(lambda: carrier(paths) is third and len(second.listener.calls) == 2)
        await second.listener.has_looked()
        assert len(second.listener.calls) == 2


async def test_an_unhealthy_gateway_neither_initiates_nor_fetches_and_forgets_the_proof(monkeypatch):
    monkeypatch.setattr(balanced, "PROOF_NS", 0)
    async with site() as (first, second, third):
        second.trouble = "inner has no link"
        await until(lambda: second.engine.health.fitter.weights)
        second.listener.senders = {HOME}
        await second.listener.has_looked()
        second.listener.senders = set()
        second.listener.proofs["alice"] = HOME
        await second.listener.has_looked()
        await until(lambda: second.engine.mode._proven_at("alice") is None)
        second.trouble = None
        await until(lambda: second.node.status()["ready"])
        assert second.next_step("alice", await second.node.get("alice")) is None
        assert (second.listener.calls, first.node.owned_epoch("alice")) == ([], 1)
        third.listener.error = OSError("the device has gone")
        await until(lambda: "cannot listen for clients: the device" in str(third.node.status()["not_ready"]))


async def test_gateways_whose_checks_all_fail_pass_the_balancers_check_and_fetch():
    async with site() as paths:
        for path in paths:
            path.trouble = Fault("the health address does not answer")
        await until(lambda: not any(is_healthy(path, other) for path in paths for other in paths))
        await until(lambda: all(passed for path in paths for _, passed, _ in path.node.ready()))
        for taker in paths:

            def has_fetched(taker=taker):
                taker.listener.proofs["alice"] = AWAY
                return carrier(paths) is taker

            await until(has_fetched)


async def test_a_gateway_whose_probe_fails_is_ready_again_after_a_client_handshake():
    async with site() as paths:
        second = paths[1]
        second.failed_probe = Fault("its probe fails", is_way_in=True)
        await until(lambda: second.node.status()["not_ready"] == "its probe fails")
        second.listener.proofs["alice"] = HOME
        await until(lambda: carrier(paths) is second and second.node.status()["ready"])


async def test_a_client_that_completes_a_handshake_before_it_has_a_session_ends_up_at_that_gateway():
    async with balanced_gateways() as paths:
        first, second, _ = paths
        [name] = names_for(paths, first.node.node_id)
        await change(second.node, {f"client/{name}": b"key"})
        await until(lambda: name in second.clients)
        second.listener.proofs[name] = AWAY
        await until(lambda: carrier(paths, name) is second)


@pytest.mark.real_clock
async def test_a_drain_serves_a_client_until_it_is_fetched_and_waits_for_none_that_was_never_heard(monkeypatch):
    """The drain polls constantly, so it also sees the client in mid-move, frozen and unbound."""
    monkeypatch.setattr("raftstore.node.moves.drain.FETCH_POLL_S", 0)
    async with site() as paths:
        first, second, _ = paths
        [idle] = names_for(paths, first.node.node_id)
        first.hears = False
        await serve(paths, idle)
        assert (await first.node.get(idle)).binding == NOWHERE
        draining = asyncio.ensure_future(drain(first.node))
        await until(lambda: "drained" in str(first.node.status()["not_ready"]))
        await first.listener.has_looked()
        assert carrier(paths) is first
        second.listener.proofs["alice"] = HOME
        result = await asyncio.wait_for(draining, balanced.NETWORK_LEAVES_S / 2)
        assert (result["moved"], result["failed"], result["remaining"]) == (2, 0, 0)
        await until(lambda: carrier(paths) is second)


async def test_a_drain_pushes_the_clients_that_no_gateway_has_fetched(monkeypatch):
    monkeypatch.setattr(balanced, "NETWORK_LEAVES_S", 0.3)
    async with site() as paths:
        assert (await drain(paths[0].node))["moved"] == 1
        await until(lambda: carrier(paths) in paths[1:])
