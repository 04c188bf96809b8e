"""Records each handle that ends with its TTL, and whether its node could have renewed it.

`checkers/lifetimes.py` decides whether the node should have.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.health import HostWatch
from jepsen_like.sim.hosts.steps import record_event
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.node.handles.entries import HandleEntry


class ExpiryWatch:
    """Watches all processes of a run with hosts."""

    def __init__(self, world: World, nodes: HostWatch) -> None:
        self._world = world
        self._nodes = nodes
        nodes.on_started.append(self._started)

    def _started(self, process: Process) -> None:
        registry: Any = process.node._runtime.registry
        registry.open = partial(self._opened, process, registry.open)

    def _opened(self, process: Process, make: Callable[..., HandleEntry], *arguments: Any) -> HandleEntry:
        made = len(self._world.history)  # `steps.py` records the handle first.
        entry = make(*arguments)
        entry.handle._waiters.append(partial(self._ended, process, entry, made, self._world.scheduler.now))
        return entry

    def _ended(self, process: Process, entry: HandleEntry, made: int, made_at: int) -> None:
        if entry.handle.reason != "TTL_EXPIRED" or process.life.is_dead or entry.state.name != "LIVE":
            return
        needs_ns = self._nodes.timeout_ns
        since = self._world.scheduler.now - needs_ns
        was_due = made_at < since and (entry.ttl_ms or entry.holder.ttl_ms) * MS // 2 > needs_ns
        could_renew = was_due and self._nodes.is_good_since(process, since)
        record_event(process, "host_expired", entry.session_id, made=made, could_renew=could_renew)
