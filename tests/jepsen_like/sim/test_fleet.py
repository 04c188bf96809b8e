"""A simulated cluster with as many nodes as docs/reference/limits.md allows."""

from dataclasses import replace

import pytest

from jepsen_like.sim.machine.virtual_time import MS, Scheduler
from jepsen_like.sim.plans.plan import Plan
from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules.script import Schedule, quiet_plan
from raftstore.members import LEARNER, MEMBERS_MAX

pytestmark = pytest.mark.slow

VOTERS = 5
POLL_MS = 5


class FleetPlan(Plan):
    """The first nodes vote, and all others are learners."""

    def config(self, node_ids=()):
        config = super().config(node_ids)
        learners = (replace(node, role=LEARNER) for node in config.nodes[VOTERS:])
        return replace(config, nodes=(*config.nodes[:VOTERS], *learners))


@pytest.fixture
def rare_polling(monkeypatch):
    """Evaluate wait conditions only every few milliseconds. Querying all nodes after each event is too slow."""
    run_until = Scheduler.run_until

    def polling(scheduler, end, condition=None):
        if condition is None:
            return run_until(scheduler, end)
        while not condition() and scheduler.now < end:
            run_until(scheduler, min(end, scheduler.now + POLL_MS * MS))
        return condition()

    monkeypatch.setattr(Scheduler, "run_until", polling)


@pytest.mark.usefixtures("rare_polling")
@pytest.mark.timeout(900)
def test_64_nodes_take_over_from_a_learner_and_keep_their_leases_without_the_leader():
    def direct(run):
        run.until_ready()
        cluster_map = run.leader.core.journal.map
        assert (len(cluster_map.members), len(cluster_map.seats)) == (64, VOTERS)
        owner, heir = run.process("n64"), run.process("n63")
        run.do(owner, "create")
        run.world.kill(owner.machine)
        run.world.kill(run.leader.machine)
        survivors = run.others()
        fences = [process.core.owned.fences for process in survivors]
        run.until("the owner is gone", lambda: "n64" in heir.core.replica.gone)
        run.do(heir, "failover")
        assert [process.core.owned.fences for process in survivors] == fences
        assert len(survivors) == 62
        finished.append(True)

    finished = []
    usual = quiet_plan(MEMBERS_MAX)
    plan = FleetPlan(**{name: getattr(usual, name) for name in usual.__dataclass_fields__})
    result = run_plan(plan, script=Schedule(plan, direct).script)
    assert result.valid is True, result.line()
    assert finished
