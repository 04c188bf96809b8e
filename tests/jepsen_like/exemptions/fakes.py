"""Just enough of a simulated world, a process and a server for the watches to judge one state."""

from collections import Counter
from types import SimpleNamespace

from jepsen_like.sim.hosts.health import HostWatch
from jepsen_like.sim.hosts.program import Server, ServerOptions
from jepsen_like.sim.machine.virtual_time import MS
from raftstore import SessionState
from raftstore.ownership import SessionRecord
from tests.jepsen_like.checkers.short_histories import numbered
from tests.jepsen_like.exemptions.events import flat

NOW_MS = 100_000  # both in world time and in cluster time
NOW = NOW_MS * MS
DEADLINE_MS = 1_000
LEASE_MS = 3_000
FOREVER = 1 << 62


class Fake(SimpleNamespace):
    """Stands for any object. Like most of them, it is equal only to itself."""

    __eq__ = object.__eq__
    __hash__ = object.__hash__


def returning(value):
    return lambda *arguments, **options: value


def finish(coroutine):
    """Run a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError(f"{coroutine} has waited")


def record_of(**changes):
    """Return the session "s", which is attached at the process of `process_in`."""
    usual = dict.fromkeys(SessionRecord._fields[:17]) | {
        "session_id": "s",
        "state": SessionState.ATTACHED,
        "owner": "n1",
        "epoch": 1,
        "state_version": 1,
        "created_at_ms": 0,
        "expires_at_ms": FOREVER,
        "owner_inc": 1,
        "policy": "deny",
        "owned_since": 1,
    }
    return SessionRecord(**usual | changes)


class FakeWorld:
    """Its time passes only on request, and it runs nothing that is scheduled."""

    def __init__(self, *history, **plan):
        self.scheduler = Fake(now=NOW, run_until=self.advance_to)
        self.history = numbered(*flat(history))
        self.plan = Fake(**plan)
        self.slowest_timing = {"loop_stall_max_ms": DEADLINE_MS, "lease_ttl_ms": LEASE_MS}
        self.is_ending = False
        self.processes = []
        self.reached = Counter()
        self.violations = []

    def advance_to(self, time, is_done=None):
        self.scheduler.now = time

    def later(self, delay, work, *arguments):
        pass

    def serving(self):
        return self.processes

    def violation(self, check, detail):
        self.violations.append(f"{check}: {detail}")


def process_in(world, record=None, *, paused_until=0, is_stopping=False, own_until_ns=FOREVER, has_majority=True):
    """Add the process n1, whose replica has this record."""
    node = Fake(incarnation=1, fence_until_ms=0, lost_index=0)
    machine = Fake(sessions={"s": record or record_of()}, nodes={"n1": node}, clock_ms=NOW_MS)
    raft = Fake(has_quorum=has_majority, sees_majority=returning(has_majority))
    process = Fake(
        name="n1/1",
        node_id="n1",
        world=world,
        life=Fake(is_dead=False, paused_until=paused_until, stalled_until=0),
        loop=Fake(clock=lambda: world.scheduler.now),
        machine=Fake(disk=Fake(is_wrong=False)),
        core=Fake(replica=Fake(machine=machine), raft=raft, cluster_clock=Fake(now_ms=returning(NOW_MS))),
        runtime=Fake(machine=machine, incarnation=1, owned=Fake(own_until_ns=own_until_ns, has_given_up_all=False)),
        is_stopping=is_stopping,
        on_event=[],
    )
    process.node = Fake(_runtime=process.runtime)
    world.processes.append(process)
    return process


def health_of(process):
    """Return the real watch of a process that has been as it is now since the world began."""
    world = process.world
    nodes = HostWatch(world)
    nodes.started(process)
    now, world.scheduler.now = world.scheduler.now, 0
    nodes.has_had_majority_since(process, 0)
    world.scheduler.now = now
    return nodes


class FakeServer(Server):
    """A real server without a host. The events that it records are in `events`."""

    def __init__(self, process, *, has_on_arrival=False):
        world = process.world
        world.plan.seed = 0
        loop = Fake(life=Fake(), call_later=returning(None), time=lambda: world.scheduler.now / 1e9)
        options = ServerOptions(None, None, has_on_arrival, has_on_release=True)
        super().__init__(world, process, "server", loop, returning(None), options)
        self.events = []

    @property
    def host(self):
        raise AssertionError("an exemption is judged without a host")

    def _opened(self, watched):
        return {}

    def _record(self, f, watched, **fields):
        self.events.append(f)
        return fields
