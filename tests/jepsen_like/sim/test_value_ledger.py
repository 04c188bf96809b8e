"""The ledger of last values has had an occasion for each fate."""

import pytest

from jepsen_like.sim.hosts.value_ledger import Fate
from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules import kept_values, last_values, stops
from jepsen_like.sim.schedules.script import Schedule, Usual


def logins_during_an_outage(run):
    heal = run.cut(stops.busy_server(run).process)
    other = run.load.servers_at(run.leader)[0]
    for client in run.load.clients:
        run.load.arrive(other, client, "login", Usual())
    run.until("all clients have logged in again", lambda: len(other.live_handles()) == stops.CLIENTS)
    heal()
    last_values.wait_until_due(run)


def crash_during_an_outage(run):
    server = stops.busy_server(run)
    heal = run.cut(server.process)
    run.until("all are released", lambda: all(one.releases and one.releases[-1]["until"] for one in server.watched()))
    run.world.kill(server.process.machine)
    heal()


@pytest.mark.parametrize(
    ("direct", "workers", "fates"),
    [
        (kept_values.clients_return_to_their_node, 0, {Fate.KEPT, Fate.SAVED}),
        (last_values.broken_connection, 2, {Fate.COUNTED}),
        (last_values.takeover_during_an_outage, 2, {Fate.COUNTED}),
        (logins_during_an_outage, 0, {Fate.NEEDLESS}),
        (crash_during_an_outage, 0, {Fate.CRASHED}),
    ],
)
def test_the_values_of_a_schedule_meet_their_fate(direct, workers, fates):
    plan = stops.queueing(stops.SHORT_TURN_MS, workers)
    result = run_plan(plan, script=Schedule(plan, direct).script)
    assert result.valid is True, result.line()
    met = {fate for fate in Fate if fate in result.stats["reached"]}
    assert fates <= met <= fates | {Fate.SAVED}  # The run's end closes the remaining handles.
