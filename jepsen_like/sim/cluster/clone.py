"""A cloned machine: the production `Node` with a member's id, at an address that no other node knows.

It binds to all addresses, so it dials its peers, but nobody dials it. It shares the original's network cuts and delays.
No caller uses it. Whatever it owns or leads is checked against all other processes.
"""

from copy import deepcopy
from functools import partial
from random import Random
from typing import Any

from jepsen_like.sim.cluster.process import BOOT_MAX_NS, Process, SimWatchdog
from jepsen_like.sim.cluster.watch import Tracker
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.audit import SimAudit
from jepsen_like.sim.machine.disk import SimDisk, SimWorker
from jepsen_like.sim.machine.links import SimLinks
from jepsen_like.sim.machine.network import End, SimConnection
from jepsen_like.sim.machine.virtual_time import Life, SimClock, SimLoop
from raftstore.config import ClusterConfig
from raftstore.errors import RaftstoreError
from raftstore.members import LEVEL_MIN, Hello
from raftstore.node.environment import Environment, local_identity
from raftstore.node.node import Node
from raftstore.raft.pysyncobj_adapter import LEADER
from raftstore.transport.hello import Refusal, RefusalReason
from raftstore.transport.interfaces import LinkLimits


def copy_of(disk: SimDisk, now: int, rng: Random) -> SimDisk:
    """Return a snapshot of a disk in use, on healthy hardware. It may lack what was not yet durable."""
    copy = deepcopy(disk)
    copy.rng = Random(rng.getrandbits(64))
    copy.lose_power(now, keep=rng.choice((0.0, 0.5, 1.0)))
    copy.heal()
    return copy


class CloneLinks(SimLinks):
    """Links that do not get the member's address, and that remember how their peers have responded."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.dialed: list[SimConnection] = []
        self.is_refused = False  # whether a refusal as a duplicate has arrived

    def _listen(self) -> None:
        """Do nothing: the member's address leads to the original."""

    def _hello(self, connection: SimConnection) -> Hello:
        self.dialed.append(connection)
        return super()._hello(connection)

    def refused(self, end: End, refusal: Refusal) -> None:
        self.is_refused |= end.is_open and end.doomed is None and refusal.reason is RefusalReason.DUPLICATE
        super().refused(end, refusal)


class Clone:
    """The only process of a cloned machine."""

    def __init__(self, world: World, original: Process, disk: SimDisk, rng: Random) -> None:
        self._world = world
        self._release = original.release
        self._disk = disk
        self._tracker: Tracker | None = None
        self._clock = SimClock(world.scheduler, rng.randrange(BOOT_MAX_NS), 0)
        self.node_id = original.node_id
        self.name = f"the clone of {original.name} from {world.scheduler.now}"
        self.links: CloneLinks | None = None
        self.start_error: RaftstoreError | None = None
        self.life = Life()
        self.life.watch = self._watch
        self._loop = SimLoop(world.scheduler, self.life, self._raised)
        self._loop.clock = self._clock.now_ns
        self._loop.on_thread_begin = disk.begin
        self._loop.thread_now = lambda: disk.cursor
        environment = self._environment(Random(rng.getrandbits(64)))
        self._node = Node(
            original.config,
            self.node_id,
            insecure=True,
            own_thread=False,
            api=False,
            clock=self._clock,
            environment=environment,
        )

    def _environment(self, rng: Random) -> Environment:
        scheduler = self._world.scheduler
        return Environment(
            disk=lambda: self._disk,
            storage_worker=partial(SimWorker, scheduler, self._loop, self._disk),
            audit_trail=partial(SimAudit, scheduler, self._loop, on_open=_ignore, on_durable=_ignore),
            links=self._make_links,
            watchdog=partial(SimWatchdog, scheduler, self.life),
            random_bits=rng.getrandbits,
            entropy=rng.randbytes,
            keep_entries=self._world.keep_entries,
            queues_log=False,
        )

    def _make_links(self, config: ClusterConfig, node_id: str, core: Any, **_: Any) -> Any:
        core.levels[node_id] = (LEVEL_MIN, self._release)
        local = local_identity(config, core)
        self.links = CloneLinks(self._world.network, self._loop, local, core, LinkLimits(), members=config.node_ids)
        self.links.has_stopped = lambda: core.stopped is not None
        return self.links

    def start(self) -> None:
        self._loop.run(self._loop.create_task, self._open())

    async def _open(self) -> None:
        try:
            await self._node.start(wait_ms=None)
        except RaftstoreError as problem:
            self.start_error = problem

    def switch_off(self) -> None:
        """End the process. Hellos that are still on their way, or that wait for a probe, end with their connections."""
        if self._tracker is not None:
            self._tracker.die()
        for connection in self.links.dialed if self.links is not None else ():
            connection.broken = True
        self._loop.die()

    @property
    def failure(self) -> str | None:
        """The reason for which the node has stopped for good, if it has."""
        failed = self._node._runtime.failed
        return None if failed is None else failed[0]

    @property
    def is_refused(self) -> bool:
        return self.links is not None and self.links.is_refused

    def admitted_by(self) -> list[str]:
        """Return the nodes that have ever accepted a connection from this process."""
        dialed = self.links.dialed if self.links is not None else []
        return sorted({connection.target for connection in dialed if connection.acceptor is not None})

    def _raised(self, text: str) -> None:
        self._world.violation("exception", f"{self.name}: {text}")

    def _watch(self) -> None:
        runtime, promise = self._node._runtime, self._world.promise
        if not runtime.is_open:
            return
        if self._tracker is None:
            self._tracker = Tracker(promise, self.name, self.node_id, self._clock, runtime.owned)
        self._tracker.poll()
        if runtime.core.raft.role == LEADER:
            promise.lead(runtime.core.raft.term, self.name)


def _ignore(_number: int) -> None:
    """Nobody reads a clone's audit files."""
