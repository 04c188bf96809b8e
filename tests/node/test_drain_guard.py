"""A drain leaves the clients at a working gateway if no other one can serve them, and it can be undone."""

import asyncio

import pytest

from raftstore.errors import OutcomeUnknown, Unavailable
from raftstore.node.moves.drain import Drain
from raftstore.node.moves.sticky_drain import StickyDrain
from raftstore.node.serving.attached_gateway import Steering
from raftstore.ownership.gateway_reports import GATEWAYS, Fitness, GatewayReport
from raftstore.protocol import ops
from raftstore.testing.waiting import until
from raftstore.types import OpId, Reason
from tests.node.stepped_node import SteppedNode
from tests.support.node_parts import INCARNATION, ME

UNABLE, DOUBTFUL, STRAINED, HEALTHY = Fitness
NAMES = "abcd"


class Gateways(SteppedNode):
    """vpn-1 with some sessions, and the reports of the three nodes. None stands for a node without a gateway."""

    def __init__(self, *fitness):
        super().__init__()
        self.create(*NAMES)
        self.drain = Drain(self)
        self.refuses_undrain = False
        self.before_release = {}  # what happens while a session waits for its release
        for node_id, rank in zip((ME, "vpn-2", "vpn-3"), fitness, strict=True):
            if rank is not None:
                self.report(node_id, rank)

    def report(self, node_id, fitness, incarnation=None):
        run = GatewayReport.run_of(incarnation or self.machine.nodes[node_id].incarnation)
        report = GatewayReport(run, well_since_ms=1) if fitness is HEALTHY else GatewayReport(run, rank=int(fitness))
        self.rig.by("vpn-2", ops.change_table, self.machine.table.version, [(GATEWAYS + node_id, report.encode())])

    def release(self, request):
        self.before_release.pop(request.session_id, lambda: None)()
        self.drain.check_still_wanted(request)

    async def execute(self, request, **options):
        if request.op is ops.undrain and self.refuses_undrain:
            raise Unavailable(Reason.OVERLOADED)
        return await super().execute(request, **options)

    def run(self, **options):
        return asyncio.run(self.drain.run(self.requests, None, **options))

    def owners(self):
        return [self.rig.record(name).owner for name in NAMES]

    def is_drained(self):
        return self.machine.nodes[ME].draining


@pytest.mark.parametrize(
    ("own", "best", "cause"),
    [
        (HEALTHY, UNABLE, "vpn-2 or vpn-3, which cannot serve them"),
        (HEALTHY, None, "vpn-2 or vpn-3, which cannot serve them"),
        (HEALTHY, DOUBTFUL, "vpn-2, which fails a health check"),
        (STRAINED, DOUBTFUL, "vpn-2, which fails a health check"),
        (DOUBTFUL, UNABLE, "which cannot serve them"),
    ],
)
def test_a_refusal_names_its_cause_and_has_no_effect(own, best, cause):
    node = Gateways(own, best, UNABLE)
    with pytest.raises(Unavailable, match=f"CHANGE_REFUSED: vpn-1 is a working gateway.*{cause}.*--force"):
        node.run()
    assert node.kinds == [] and node.drain.progress() is None
    assert node.run(force=True)["moved"] == len(NAMES)


@pytest.mark.parametrize(
    ("own", "best"), [(HEALTHY, HEALTHY), (HEALTHY, STRAINED), (DOUBTFUL, DOUBTFUL), (UNABLE, UNABLE), (None, None)]
)
def test_clients_go_where_they_are_served_or_no_worse_off(own, best):
    node = Gateways(own, best, None)
    assert node.run()["moved"] == len(NAMES) and node.is_drained()


@pytest.mark.parametrize("why", ["is down", "is drained", "has restarted"])
def test_the_report_of_a_gateway_that_takes_no_clients_proves_nothing(why):
    node = Gateways(HEALTHY, HEALTHY, UNABLE)
    if why == "is down":
        node.dead = {"vpn-2"}
    elif why == "is drained":
        node.rig.by("vpn-2", ops.drain)
    else:
        node.report("vpn-2", HEALTHY, incarnation=7)
    with pytest.raises(Unavailable, match="cannot serve them"):
        node.run()


def test_the_drain_of_a_stopping_node_is_neither_refused_nor_undone():
    node = Gateways(HEALTHY, UNABLE, UNABLE)
    node.drain.note_stop()
    assert node.run()["moved"] == len(NAMES)
    with pytest.raises(Unavailable, match="NODE_STOPPING"):
        asyncio.run(node.drain.undo(node.requests))
    assert node.is_drained()


def test_a_drain_undoes_itself_when_the_last_fit_gateway_fails():
    node = Gateways(HEALTHY, HEALTHY, UNABLE)
    node.before_release["b"] = lambda: node.report("vpn-2", UNABLE)
    progress = node.run()
    assert (progress["moved"], progress["failed"], progress["remaining"]) == (1, 3, 0)
    assert progress["last_problem"].endswith("cannot serve them, so the drain was undone")
    assert node.owners() == ["vpn-2", ME, ME, ME] and not node.is_drained()
    assert node.kinds == ["drain", "move_in_bulk", "undrain"]


def test_a_drain_chooses_another_target_if_the_first_fails_while_the_session_waits():
    node = Gateways(HEALTHY, HEALTHY, STRAINED)
    node.before_release["b"] = lambda: node.report("vpn-2", DOUBTFUL)
    assert node.run()["failed"] == 0
    assert node.owners() == ["vpn-2", "vpn-3", "vpn-3", "vpn-3"] and node.is_drained()


@pytest.mark.parametrize("step", ["drain", "move_in_bulk"])
@pytest.mark.parametrize("dead", [set(), {"vpn-3"}])
def test_two_concurrent_drains_leave_a_gateway_that_takes_clients(step, dead):
    node = Gateways(HEALTHY, HEALTHY, UNABLE)
    node.dead = dead
    node.before[step] = [("vpn-2", ops.drain)]
    with pytest.raises(Unavailable, match="vpn-1 is a working gateway"):
        node.run()
    assert set(node.owners()) == {ME} and not node.is_drained()


def test_a_drain_does_not_undo_an_earlier_one():
    node = Gateways(HEALTHY, HEALTHY, UNABLE)
    asyncio.run(node.execute(node.requests.make(ops.drain)))
    node.before_release["a"] = lambda: node.report("vpn-2", UNABLE)
    assert node.run()["failed"] == len(NAMES) and node.is_drained()


def test_a_drain_that_cannot_undo_itself_reports_that_the_node_is_still_drained():
    node = Gateways(HEALTHY, HEALTHY, UNABLE)
    node.refuses_undrain = True
    node.before["drain"] = [("vpn-2", ops.drain)]
    progress = node.run()
    assert progress["failed"] == len(NAMES) and "could not be undone" in progress["last_problem"]
    assert set(node.owners()) == {ME} and node.is_drained()


@pytest.mark.parametrize("anchor", [None, "a"])
@pytest.mark.parametrize("end", ["undo", "failure"])
async def test_a_drain_that_waits_for_fetches_ends_immediately(anchor, end):
    node = Gateways(HEALTHY, HEALTHY, UNABLE)
    node.gateway.steering = Steering(anchor, lambda session: True, fetch_timeout_s=3_600)
    stay = len(NAMES) - bool(anchor)
    running = asyncio.create_task(node.drain.run(node.requests, None))
    await until(lambda: (node.drain.progress() or {}).get("remaining") == stay)
    if end == "undo":
        await node.drain.undo(node.requests)
        assert not node.drain.progress()["running"]
    else:
        node.report("vpn-2", UNABLE)
    await asyncio.wait([running], timeout=30)
    assert running.done() and isinstance(running.exception(), Unavailable) == (end == "failure" and not anchor)
    progress = node.drain.progress()
    assert progress["failed"] == stay == node.owners().count(ME) and "was undone" in progress["last_problem"]
    assert not node.is_drained()


@pytest.mark.parametrize("awaited", ["a fetch", "a thaw"])
async def test_a_forced_drain_stops_waiting_when_the_last_successor_is_lost(awaited):
    node = Gateways(HEALTHY, HEALTHY, UNABLE)
    if awaited == "a fetch":
        node.gateway.steering = Steering(None, lambda session: True, fetch_timeout_s=3_600)
    else:
        await node.execute(node.requests.make(ops.freeze, ("a", 1, "DRAIN", "vpn-2")))
    stay = len(NAMES) if awaited == "a fetch" else 1
    running = asyncio.create_task(node.drain.run(node.requests, None, force=True))
    await until(lambda: (node.drain.progress() or {}).get("remaining") == stay)
    node.dead = {"vpn-2", "vpn-3"}
    await until(running.done)
    progress = await running
    assert progress["failed"] == stay and "no other node can take sessions" in progress["last_problem"]
    assert node.is_drained()


async def test_a_node_without_a_gateway_is_drained_again_after_a_drain_was_undone_immediately():
    node = Gateways(None, None, None)
    progress, _ = await asyncio.gather(node.drain.run(node.requests, None), node.drain.undo(node.requests))
    assert progress["failed"] == len(NAMES) and node.kinds == ["drain", "undrain"]
    assert (await node.drain.run(node.requests, None))["moved"] == len(NAMES)


async def test_a_drain_continues_if_undoing_it_is_refused():
    node = Gateways(None, None, None)
    node.refuses_undrain = True
    running = asyncio.create_task(node.drain.run(node.requests, None))
    await asyncio.sleep(0)
    with pytest.raises(Unavailable):
        await node.drain.undo(node.requests)
    assert (await running)["moved"] == len(NAMES)


@pytest.mark.parametrize("is_known", [True, False])
async def test_a_sticky_node_ends_no_session_after_its_drain_was_undone(is_known):
    node = SteppedNode()
    node.create("s")
    emptying = StickyDrain(node)

    async def unanswered(request):
        raise OutcomeUnknown(OpId(ME, INCARNATION, 1), Reason.DEADLINE_PASSED)

    await emptying.run(node.requests, 60_000)
    if is_known:
        await emptying.undo(node.requests)
        assert emptying.progress() is None and not node.is_draining and not node.machine.nodes[ME].draining
    else:
        node.execute = unanswered
        with pytest.raises(OutcomeUnknown):
            await emptying.undo(node.requests)
    await until(lambda: len(asyncio.all_tasks()) == 1, "nothing waits to end the sessions", within_s=10)
