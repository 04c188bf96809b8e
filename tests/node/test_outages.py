"""After an outage a healthy node keeps its sessions, and a dead node's sessions move as early as ever."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, quiet_plan
from raftstore.node.moves.outages import Outages

pytestmark = pytest.mark.slow


def play(seed: int, direct: Callable[[ScriptedRun], None]) -> None:
    plan = replace(quiet_plan(lease_ttl_ms=1_500, heartbeat_interval_ms=75), seed=seed, takeover="auto")
    result = run_plan(plan, script=Schedule(plan, direct).script)
    assert result.valid is True, result.line()


def settle(run: ScriptedRun) -> None:
    run.until_ready()
    run.wait(2_000 + 137 * run.world.plan.seed)


def owner(run: ScriptedRun, node_id: str) -> str:
    """The owner of the script's session, as that node knows it."""
    return run.process(node_id).core.replica.machine.sessions[run.known.key].owner


@pytest.mark.parametrize("outage_ms", [1_300, 2_000, 3_000, 6_000])
@pytest.mark.parametrize("seed", range(3))
def test_no_session_moves_because_all_nodes_have_lost_each_other(seed: int, outage_ms: int) -> None:
    def direct(run: ScriptedRun) -> None:
        settle(run)
        run.do(run.process("n3"), "create")
        cuts = [run.cut(process) for process in run.others()]
        run.wait(outage_ms)
        for heal in cuts:
            heal()
        run.wait(5_000)
        assert owner(run, "n1") == "n3"

    play(seed, direct)


def test_a_node_that_has_died_in_an_outage_is_taken_over() -> None:
    def direct(run: ScriptedRun) -> None:
        settle(run)
        run.do(run.process("n3"), "create")
        heal = run.cut(run.process("n1"))
        run.world.kill(run.world.machines["n3"])
        run.wait(3_000)
        heal()
        run.until("the session is taken over", lambda: owner(run, "n1") != "n3", ms=8_000)

    play(0, direct)


@pytest.mark.parametrize("seed", range(3))
def test_the_sessions_of_a_dead_leader_wait_for_its_lease_only(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same run in virtual time takes just as long if nodes never wait."""
    taken_at: list[int] = []

    def direct(run: ScriptedRun) -> None:
        settle(run)
        leader = run.leader
        other = run.others(leader)[0].node_id
        run.do(leader, "create")
        run.wait(100)
        run.world.kill(leader.machine)
        run.until("the session is taken over", lambda: owner(run, other) != leader.node_id)
        taken_at.append(run.world.scheduler.now)

    play(seed, direct)
    monkeypatch.setattr(Outages, "wait_ms", lambda self, now_ms: 0)
    play(seed, direct)
    assert taken_at[0] == taken_at[1]
