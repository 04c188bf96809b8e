"""A bulk drain still releases each session first, and a problem with one session does not affect the others."""

import asyncio
from types import SimpleNamespace

import pytest

from raftstore import Binding, local_cluster
from raftstore.core.proposals import Request, Ticket
from raftstore.node.moves.bulk_moves import BULK_SESSIONS_MAX, GATHER_ITERATIONS_MAX, BulkMoves
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from tests.support.node_parts import REQUESTS
from tests.support.virtual_cluster import BINDING, ready_world

pytestmark = pytest.mark.usefixtures("without_tls")

NAMES = [f"s{number}" for number in range(8)]


def committed(node, op):
    return node._runtime.core.replica.outcomes.get((op.name, "committed"), 0)


async def with_sessions(nodes, names=NAMES):
    node = nodes["vpn-1"]
    await until(lambda: all(row["live"] for row in node.status()["nodes"]))
    await asyncio.gather(*(node.create(name, binding=BINDING) for name in names))
    return node


def counts(progress):
    return progress["moved"], progress["failed"], progress["remaining"]


async def test_many_sessions_leave_with_few_operations_and_the_program_is_notified_of_each():
    names = [f"s{number}" for number in range(BULK_SESSIONS_MAX + 50)]
    async with local_cluster(3) as nodes:
        node = await with_sessions(nodes, names)
        fenced, assigned = [], []
        node.on_fenced(lambda session_id, epoch, reason: fenced.append((session_id, reason)))
        for other in ("vpn-2", "vpn-3"):
            nodes[other].on_assigned(lambda session: assigned.append(session.session_id))
        assert counts(await node.drain()) == (len(names), 0, 0)
        assert committed(node, ops.move_in_bulk) <= 4 and not committed(node, ops.freeze)
        await until(lambda: len(fenced) == len(assigned) == len(names))
        assert set(fenced) == {(name, "DRAIN") for name in names} and set(assigned) == set(names)
        assert not node._runtime.owned.giving_up()


async def test_a_slow_and_a_failed_release_block_no_others_and_last_values_travel(monkeypatch):
    monkeypatch.setattr("raftstore.host.dispatch.RELEASE_MAX_S", 600)
    async with local_cluster(3) as nodes:
        node = await with_sessions(nodes)
        may_end = asyncio.Event()
        released = []

        async def release(session):
            released.append(session.session_id)
            if session.session_id == "s0":
                await may_end.wait()
            if session.session_id == "s1":
                raise ValueError("the device is busy")
            await node.set_value(session.session_id, expected_version=session.state_version, value=b"last")

        node.on_release(release)
        draining = asyncio.create_task(node.drain())
        await until(lambda: (node._runtime.drain.progress() or {}).get("remaining") == 1)
        assert (await node.get("s0")).owner == "vpn-1" and node.owns("s1")
        may_end.set()
        assert counts(await draining) == (len(NAMES) - 1, 1, 0)
        assert sorted(released) == NAMES and not committed(node, ops.freeze)
        for name in set(NAMES) - {"s1"}:
            session = await node.get(name)
            assert session.owner != "vpn-1" and session.value == b"last"


@pytest.mark.parametrize("releases", [False, True])
@pytest.mark.parametrize("race", ["reconnect", "target"])
async def test_a_refused_session_moves_individually_afterwards(race, releases, monkeypatch):
    async with local_cluster(3) as nodes:
        node = await with_sessions(nodes)
        if releases:
            node.on_release(lambda session: None)
        execute = BulkMoves.execute
        raced = []

        async def execute_second(self, target, candidates):
            if not raced:
                session_id, version = candidates[0]
                raced.extend((session_id, target))
                if race == "target":
                    await nodes[target]._bridge.run(nodes[target]._runtime.execute(Request(ops.drain)))
                else:
                    fields = (session_id, version, Binding("t2", "udp", "192.0.2.2:2000"))
                    await node._runtime.execute(Request(ops.reattach, fields))
                assert not node.owns(session_id)
            return await execute(self, target, candidates)

        monkeypatch.setattr(BulkMoves, "execute", execute_second)
        assert counts(await node.drain()) == (len(NAMES), 0, 0)
        session_id, target = raced
        assert (await node.get(session_id)).owner not in ("vpn-1", target if race == "target" else None)
        assert not any(map(node.owns, NAMES)) and not node._runtime.owned.giving_up()


async def test_a_session_whose_caller_is_cancelled_is_left_out():
    """The node acts for it again, so it would leave without a release."""
    proposed = []

    async def execute(request):
        proposed.append(request.field("candidates"))

    core = SimpleNamespace(config=SimpleNamespace(limits=SimpleNamespace(entry_bytes_max=4_096)))
    bulk = BulkMoves(SimpleNamespace(core=core, execute=execute), REQUESTS)
    joined = [asyncio.create_task(bulk.join(Request(ops.freeze, (name, 1, "DRAIN", "vpn-2")))) for name in "abc"]
    await asyncio.sleep(0)
    joined[1].cancel()
    await asyncio.wait(joined)
    assert proposed == [[["a", 1], ["c", 1]]]


@pytest.mark.parametrize("is_busy", [False, True])
async def test_an_operation_gathers_sessions_only_while_more_releases_begin(is_busy):
    sizes = []

    async def execute(request):
        sizes.append(len(request.field("candidates")))

    core = SimpleNamespace(config=SimpleNamespace(limits=SimpleNamespace(entry_bytes_max=1 << 20)))
    bulk = BulkMoves(SimpleNamespace(core=core, execute=execute), REQUESTS)
    joined = []
    for number in range(3 * GATHER_ITERATIONS_MAX):
        if is_busy:
            bulk.note_release_begun()
        joined.append(asyncio.create_task(bulk.join(Request(ops.freeze, (f"s{number}", 1, "DRAIN", "vpn-2")))))
        await asyncio.sleep(0)
    await asyncio.wait(joined)
    assert sum(sizes) == len(joined)
    assert max(sizes) - (GATHER_ITERATIONS_MAX if is_busy else 0) in (1, 2)


def test_sessions_stay_given_up_until_an_unknown_outcome_is_decided():
    world = ready_world()
    node = world.nodes[world.leader]
    other = next(node_id for node_id in world.nodes if node_id != node.node_id)
    assert node.do(Request(ops.create, ("s", BINDING, 600_000))).reason is None
    world.cut([node.node_id], notice_ms=60_000)
    ticket = Ticket(Request(ops.move_in_bulk, ([["s", 1]], other), 100))
    node.cor.submit(ticket)
    assert not node.owns("s")
    assert world.run_until(lambda: ticket.answer is not None)
    assert not ticket.answer.decided and node.cor.owned.is_giving_up("s")
    world.heal()
    assert world.run_until(lambda: not node.cor.owned.is_giving_up("s"))
    assert node.cor.proposals.outcome(ticket.seq).decided
