"""Schedules in which a data path that relies on `promise` has a session, and a host of the same node wants it."""

from dataclasses import replace

from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.callers.promises import ask_for_promise
from jepsen_like.sim.hosts.clients import HostLoad
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.plan import HostSettings, Plan
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from raftstore.session_ops import PROMISE_MAX_MS

ASKS = 30
ASKS_EVERY_MS = 100


def beside_a_host(workers: int = 0) -> Plan:
    """Return a plan with one client, and with hosts in the nodes or in workers."""
    return replace(quiet_plan(), host=HostSettings(workers=workers), keys=1, packets_per_s=0.1, has_values=True)


def client_moves_to_the_host(run: ScriptedRun) -> None:
    """The client reconnects at its node's host, while the data path that has served it keeps asking for promises."""
    load = run.load
    assert isinstance(load, HostLoad)
    run.until_ready()
    run.wait(300)
    process = run.others(run.leader)[0]
    server, client = load.servers_at(process)[0], load.clients[0]
    load.arrive(server, client, "login", Usual())
    run.until("the client is served", lambda: bool(server.live_handles()))
    run.do(process, "detach")
    run.do(process, "get")
    SimLoad.do(load, process, run.known, "reattach", Usual())
    run.until("a low-level caller has bound the session", lambda: process.node.owns(client.key))
    for number in range(ASKS):
        run.world.later(number * ASKS_EVERY_MS * MS, ask_for_promise, run.world, process, client.key, PROMISE_MAX_MS)
    run.wait(2 * ASKS_EVERY_MS)
    load.arrive(server, client, "reconnect", Usual())
    run.wait(ASKS * ASKS_EVERY_MS)
    if not server.live_handles():
        run.world.violation("promise", f"promises have kept {server.name} from serving {client.key}")


PROMISE_SCHEDULES: dict[str, Schedule] = {
    "handle-ignores-a-promise": Schedule(beside_a_host(), client_moves_to_the_host),
    "promise-ignores-a-handle": Schedule(beside_a_host(workers=2), client_moves_to_the_host),
    "promises-starve-a-handle": Schedule(beside_a_host(), client_moves_to_the_host),
}
