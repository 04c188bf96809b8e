"""Clients that leave a gateway do not disturb those that stay."""

import asyncio
from random import Random

from raftstore.gateway.api import engine_of
from raftstore.gateway.deadline import Departures
from raftstore.testing.waiting import until
from tests.support.data_path import change, gateways, serve


def test_a_poll_is_cleared_exactly_when_all_clients_found_by_it_and_earlier_polls_have_left() -> None:
    random = Random(1)
    departures: Departures[int] = Departures()
    found_at: dict[str, int] = {}
    for look in range(2_000):
        for client in "abcde":
            if random.random() < 0.3 and found_at.pop(client, None) is None:
                found_at[client] = look
        newest = min(found_at.values(), default=look + 1) - 1
        assert departures.check(look, found_at) == (newest if newest >= 0 else None)


def test_only_the_clients_that_were_found_first_count_as_progress() -> None:
    departures: Departures[int] = Departures()
    counts = []
    for look, clients in enumerate(["ab", "ab", "ab", "a", "ac", "ad", "d", ""]):
        departures.check(look, clients)
        counts.append(departures.checks_without_progress)
    assert counts == [0, 1, 2, 0, 1, 2, 0, 0]


async def test_the_gate_advances_although_some_client_is_always_leaving() -> None:
    """Each release finishes only after the next has started, so every poll finds a foreign client in the data path."""
    async with gateways(1) as (path,):
        names = [f"c{i}" for i in range(200)]
        await serve([path], "stays")
        for i in range(0, len(names), 25):
            await change(path.node, {f"client/{name}": name.encode() for name in names[i : i + 25]})
        await until(lambda: len(path.kernel) == len(names) + 1)
        leaving: dict[str, asyncio.Event] = {}

        async def release(session_id: str) -> None:
            await leaving.setdefault(session_id, asyncio.Event()).wait()
            del path.kernel[session_id]

        path.release = release
        opened = path.wall.opened
        departures = engine_of(path).deadline.departures
        for name in names:
            await change(path.node, {f"client/{name}": None})
            await until(lambda name=name: name in leaving or path.has_given_up)
            for earlier in leaving.keys() - {name}:
                leaving[earlier].set()
            if path.has_given_up or path.wall.opened >= opened + 5:
                break
            looks = departures._checks
            await until(lambda looks=looks: departures._checks > looks or path.has_given_up, "the next look")
        assert path.wall.opened >= opened + 5 and not path.has_given_up and "stays" in path.kernel
        del path.release
        leaving[name].set()
