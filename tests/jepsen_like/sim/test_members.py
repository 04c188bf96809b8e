"""Tests of simulated clusters whose members and disks change."""

from collections.abc import Callable

from jepsen_like.sim.cluster.maps import Maps, has_majority
from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, quiet_plan
from raftstore.members import WITNESS, ClusterMap, Member

FOUNDERS = tuple(Member(f"n{i}", f"10.0.0.{i}:7400", store_id=i) for i in (1, 2, 3))
FIRST = ClusterMap(1, "c" * 32, 1, FOUNDERS, ())


def passes(direct: Callable[[ScriptedRun], None]) -> None:
    """Run what the script says on three nodes. No check may find anything."""
    result = run_plan(quiet_plan(), script=Schedule(quiet_plan(), direct).script)
    assert result.valid is True, result.line()


def test_a_witness_asks_for_no_lease() -> None:
    """The machine would refuse it, and each refusal would be an event in the audit trail."""
    numbers: list[int] = []

    def direct(run: ScriptedRun) -> None:
        run.until_ready()
        run.add(WITNESS)
        for _ in range(2):
            run.wait(1_000)
            numbers.append(run.leader.core.replica.machine.event_seq)

    passes(direct)
    assert numbers[0] == numbers[1]


def test_a_new_disk_gets_the_seat_and_the_old_one_may_come_back() -> None:
    """The leader gives the seat to the directory that the node has."""
    seats: list[int] = []

    def direct(run: ScriptedRun) -> None:
        run.until_ready()
        machine = run.others(run.leader)[0].machine
        for _ in range(2):
            run.world.kill(machine)
            machine.exchange_disk()
            run.world.start(machine)
            run.until("the node is open", lambda: run.process(machine.node_id).core is not None)
            store_id = run.process(machine.node_id).core.store_id
            run.until(
                "it has its seat", lambda store_id=store_id: run.leader.core.raft.seats.get(machine.node_id) == store_id
            )  # type: ignore[misc]
            seats.append(store_id)

    passes(direct)
    assert len(set(seats)) == 2


def test_a_member_without_a_seat_counts_as_lost() -> None:
    """It may get its seat at any moment, and then three of four seats are needed."""
    wanted = FIRST.with_member(Member("n4", "10.0.0.4:7400"))
    assert has_majority(FIRST, [("n1", 1), ("n2", 2)])
    assert not has_majority(wanted, [("n1", 1), ("n2", 2)])
    assert not has_majority(FIRST, [("n1", 1), ("n2", 9)])


def test_every_map_in_a_log_may_take_effect() -> None:
    """It is forgotten once a newer one is in effect."""
    maps, second, other = Maps(), FIRST.without_member("n3"), FIRST.without_member("n2")
    maps.took_effect(FIRST)
    maps.appended(second)
    maps.appended(other)
    assert maps.possible == [FIRST, second, other]
    maps.took_effect(other)
    assert maps.possible == [other]
    assert maps.was_removed("n2", since=1)
    assert not maps.was_removed("n2", since=2)
