"""What keeps a gateway cheap and responsive with many clients, without overlooking any of them."""

import asyncio
from itertools import pairwise

import pytest

from raftstore.gateway import engine, reconciler
from raftstore.gateway.reconciler import SWEEP_ROUNDS_MAX, Agenda, Repairs
from raftstore.ownership import table_journal
from raftstore.testing.waiting import until
from tests.support.data_path import change, end, gateways, serve

CLIENTS = [f"c{i}" for i in range(10_000)]


@pytest.mark.parametrize(("allowed", "rounds"), [(450, SWEEP_ROUNDS_MAX), (2, 2), (0, 1)])
def test_a_sweep_visits_each_client_once_within_its_rounds(allowed, rounds):
    made = Agenda(lambda _: 1)
    seen = []
    for _ in range(rounds):
        for session_id in made.next_round(CLIENTS, allowed):
            seen.append(session_id)
            made.close(session_id)
    assert seen == CLIENTS


def test_a_sweep_skips_unchanged_sessions_but_not_for_long():
    versions = dict.fromkeys(CLIENTS, 1)
    made = Agenda(versions.get)

    def seen_in(rounds, allowed=450):
        seen = []
        for _ in range(rounds):
            for session_id in made.next_round(CLIENTS, allowed):
                seen.append(session_id)
                made.close(session_id)
        return seen

    assert seen_in(SWEEP_ROUNDS_MAX) == CLIENTS
    versions["c7"] = 2
    del versions["c8"]
    made.open(["c9"])
    made.close("c9")
    assert seen_in(SWEEP_ROUNDS_MAX) == ["c7", "c8", "c9"]
    versions["c8"] = 1
    assert sorted(seen_in(len(CLIENTS) // reconciler.UNCHANGED_PER_ROUND)) == sorted([*CLIENTS, "c8"])
    assert set(seen_in(40, allowed=40)) == set(CLIENTS)  # Sessions with a short TTL are renewed in time.


def test_a_client_stays_in_each_round_until_it_has_settled():
    made = Agenda(lambda _: 1)
    made.open(["c9999"])
    first = made.next_round(CLIENTS, 10)  # This round is aborted.
    assert first[0] == "c9999"
    assert set(first) < set(made.next_round(CLIENTS, 10))


async def test_many_repairs_yield_to_the_loop_and_never_overlap_for_one_client():
    begun = []

    async def repair(session_id):
        begun.append(session_id)
        await asyncio.sleep(0)
        return True

    made = Repairs(repair)
    for session_id in (*CLIENTS[:1_000], "c0", "c0", "c999"):
        made.ask(session_id)
    counts = [0]
    while made.running:
        await asyncio.sleep(0)
        counts.append(len(begun))
    assert max(later - former for former, later in pairwise(counts)) <= reconciler.REPAIRS_PER_TURN
    assert sorted(begun) == sorted((*CLIENTS[:1_000], "c0"))


@pytest.mark.parametrize("journal", [0, 1_024])
async def test_changes_to_a_client_are_followed_without_a_sweep(monkeypatch, journal):
    monkeypatch.setattr(reconciler.Agenda, "next_round", lambda self, *_: list(self._open))
    monkeypatch.setattr(table_journal, "JOURNAL_CHANGES_MAX", journal)
    async with gateways(1) as (path,):
        await serve([path], "roams", "vanishes", "ends", "changes", "leaves", "stays")
        await until(lambda: not path.engine.reconciler._agenda._open)
        before = path.clients
        path.kernel["roams"] = "198.51.100.9:9"
        del path.kernel["vanishes"]
        await end(path.node, "ends")
        await change(path.node, {"client/changes": b"new", "client/leaves": None, "other/name": b""})
        await until(lambda: path.keys["changes"] == b"new" and path.node.owned_epoch("ends") == 2)
        await until(lambda: path.kernel.keys() == {"roams", "vanishes", "ends", "changes", "stays"})
        await until(lambda: not path.engine.reconciler._agenda._open)
        assert (await path.node.get("roams")).binding.remote == "198.51.100.9:9"
        assert path.clients.keys() == path.kernel.keys() and len(before) == 6


async def test_the_gate_follows_each_renewal_without_waiting_for_a_poll():
    async with gateways(1) as (path,):
        loops = path.engine.loops
        loops.cancel()
        loops.repeat(engine.GATE, path.engine.check_gate, 600)
        opened = path.wall.opened
        await until(lambda: path.wall.opened >= opened + 3)
