"""A call goes on as soon as its own replica has applied the hand-over, and logs nothing."""

import asyncio
import logging
import time

import pytest

from raftstore import OutcomeUnknown, Reason, Rejected
from raftstore.store.node.host import slots
from raftstore.store.node.moves import fetch
from raftstore.store.node.moves.fetch import ARRIVAL_CHECK_MS
from raftstore.testing.waiting import until
from tests.store.node.host.rig import both_hosts, servers

pytestmark = pytest.mark.usefixtures("without_tls")

CALLS = {
    "reconnect": lambda server: server.reconnect(counter=1),
    "login": lambda server: server.login(),
    "end": lambda server: server.host.end("alice"),
}


def withhold(server, kind):
    """Let the server send no messages of this kind. Returns the list of those."""
    exchange, withheld = server.node._runtime.core.exchange, []
    send = exchange.send
    exchange.send = lambda peer, message: withheld.append(message) if message["type"] == kind else send(peer, message)
    return withheld


@both_hosts
@pytest.mark.parametrize("call", CALLS)
async def test_a_call_does_not_wait_for_the_owners_answer(is_worker, call):
    async with servers(is_worker=is_worker) as (owner, other, _):
        previous = await owner.login()
        answers = withhold(owner, "hand_over_response")
        begun_s = time.monotonic()
        assert await CALLS[call](other) and not previous
        assert time.monotonic() - begun_s < ARRIVAL_CHECK_MS / 2_000
        await until(lambda: answers)


async def test_a_move_that_the_call_has_not_requested_does_not_save_it_from_its_rival():
    """The call has had no effect, so it is refused."""
    async with servers() as (owner, other, _):
        await owner.login()
        exchange, requests = other.node._runtime.core.exchange, []
        exchange.ask_hand_over = lambda *arguments: requests.append(arguments)
        loser = asyncio.create_task(other.reconnect(counter=2))
        await until(lambda: requests)
        winner = await owner.reconnect(counter=1)
        await owner.node.migrate("alice", expected_version=winner.session.state_version, to=other.id)
        await other.node.get("alice")
        del exchange.ask_hand_over
        other.node._call(lambda runtime: runtime.core.run_and_send_soon(lambda: exchange.ask_hand_over(*requests[0])))
        with pytest.raises(Rejected) as refusal:
            await loser
        assert refusal.value.reason is Reason.OWNERSHIP_CONFLICT


@both_hosts
async def test_ordinary_calls_log_nothing_at_the_level_info(is_worker, caplog):
    async with servers(is_worker=is_worker) as (owner, other, _):
        with caplog.at_level(logging.INFO, "raftstore"):
            caplog.clear()
            await owner.login()
            await (await other.reconnect(counter=1)).close()
            await owner.login()
            await (await other.login()).logout()
            assert not caplog.records


async def test_an_owner_that_has_not_answered_gets_no_further_requests(monkeypatch):
    """It may still be working on them, and too many would miss their deadlines after their release."""
    monkeypatch.setattr(slots, "HAND_OVER_SLOTS_MAX", 1)
    monkeypatch.setattr(fetch, "UNANSWERED_EARLY_MAX", 1)
    async with servers() as (owner, other, _):
        await owner.login("alice")
        await owner.login("bob")
        third = await owner.login("carol")
        withhold(owner, "hand_over_response")
        await other.reconnect("alice", counter=1)
        roams = asyncio.gather(*(other.reconnect(name, counter=1) for name in ("bob", "carol")))
        await asyncio.sleep(ARRIVAL_CHECK_MS / 2_000)
        assert third
        assert all(await roams)


async def test_roams_that_share_an_entry_log_nothing_at_the_level_info(caplog):
    names = [f"user-{number}" for number in range(20)]
    async with servers() as (owner, other, _):
        await asyncio.gather(*map(owner.login, names))
        with caplog.at_level(logging.INFO, "raftstore"):
            caplog.clear()
            await asyncio.gather(*(other.reconnect(name, counter=1) for name in names))
            await owner.node.read_table()
            assert not caplog.records


async def test_a_hand_over_that_fails_after_its_release_is_logged(caplog):
    async with servers(on_release=lambda handle: asyncio.sleep(1)) as (owner, other, _):
        await owner.login()
        with caplog.at_level(logging.INFO, "raftstore"):
            with pytest.raises(OutcomeUnknown):
                await other.reconnect(counter=1, timeout_ms=300)
            await until(lambda: f"released session alice for {other.id}, but" in caplog.text, within_s=5)
