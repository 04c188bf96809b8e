"""Runs with workers in which the node's steps and the servers' callbacks cost time. `plans/hosts.py` has the costs.

In each wave, most clients reconnect to one worker at once. That worker or its node then fails, and the others inherit
the clients. Nothing else goes wrong, so the `overload` check accepts no other excuse. It fails in these cases:

- A worker loses its deadline, although the wave has struck neither it nor its node.
- A client is not served within 40 s, or a session arrives more than three times after one fault. Each release that the
  simulator has made fail allows one more arrival.

A node's event loop is busy for each handle that it opens or ends, and for each call of a worker that it starts. A
worker's application is busy for each callback, while its connection keeps running. 48 clients stand in for thousands:
each costs hundreds of times as much, and the limits on the work in one step and on the calls that a worker sends or
holds are as many times smaller.

These runs show that such work is sliced and paced, but not how fast it is. They have no embedded hosts, Raft and the
parsing of lines cost nothing, and a worker's threads do not compete for the GIL. The benchmarks measure the real costs.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.clients import HostClient
from jepsen_like.sim.machine.virtual_time import MS, SimLoop
from jepsen_like.sim.workers.clients import WorkerLoad
from jepsen_like.sim.workers.program import WorkerProgram
from raftstore.ownership.sweep import OWNER_LOST

WAYS = ("kill", "kill", "stop", "pause", "stalled node", "paused node", "killed node")
BYSTANDERS = 6  # how many clients go to other workers
POLL_NS = 250 * MS
BEYOND_DEADLINE_MS = 500  # A pause is this much longer than the longest deadline.
SETTLE_MAX_NS = 40_000 * MS  # more than twice the time that the dearest callbacks of all clients take
ARRIVALS_MAX = 3  # for each session and wave


def _costing[**P, T](loop: SimLoop, cost_ms: int, step: Callable[P, T]) -> Callable[P, T]:
    def spend_and_run(*args: P.args, **kwargs: P.kwargs) -> T:
        loop.spend(cost_ms * MS)
        return step(*args, **kwargs)

    return spend_and_run


class OverloadLoad(WorkerLoad):
    """Drives the waves one after another, until the run ends."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._struck: Sequence[WorkerProgram] = ()
        self._ended: set[str] = set()  # the sessions that the wave's fault has ended
        self._waves = self._run_waves()
        world.later(POLL_NS, self._advance)

    def started(self, process: Process) -> None:
        super().started(process)
        assert self.plan.host is not None and self.plan.host.costs is not None
        registry, cost_ms = process.node._runtime.registry, self.plan.host.costs.handle_ms
        for step in ("open", "_retire"):
            setattr(registry, step, _costing(process.loop, cost_ms, getattr(registry, step)))

    def _call_options(self, rng: Random) -> dict[str, Any]:
        return {}

    def _lapsed(self, worker: WorkerProgram) -> None:
        """Allow a lapse only to the workers that the wave has struck.

        Allowed by docs/reference/hosts.md, "When a worker or its node fails": "A worker stops, dies or hangs."
        Allowed by docs/reference/hosts.md, "When a worker or its node fails": "After too long a pause its handles end."
        Allowed by docs/reference/hosts.md, "When a worker or its node fails": "The node stops or dies. | All handles
        end, and calls raise `Unavailable` until it is back."
        """
        if worker in self._struck:
            return
        if self.world.is_ending:  # The end of a run has faults of its own.
            super()._lapsed(worker)
        else:
            self.world.violation("overload", f"{worker.name} lost its deadline to load alone")

    def _advance(self) -> None:
        if not self.world.is_ending:
            next(self._waves)
            self.world.later(POLL_NS, self._advance)

    def _run_waves(self) -> Iterator[None]:
        """Each `yield` waits for the next poll."""
        rng = Random(f"overload:{self.plan.seed}")  # Only the waves use it, so they do not depend on timing.
        while True:
            while len(workers := self._ready_workers()) < len(self._living_servers()) or not self._are_all_up():
                yield
            self._struck = ()
            self._ended.clear()
            target = rng.choice(workers)
            others = [one for one in workers if one is not target]
            wanted = [rng.choice(others) if number < BYSTANDERS else target for number in range(len(self.clients))]
            yield from self._gather(list(zip(self.clients, wanted, strict=True)))
            way = rng.choice(WAYS)
            self.world.reached[f"overload {way}"] += 1
            if way == "killed node":
                yield from self._kill_node(target.process)
            else:
                yield from self._strike(target, way)
            self.world.reached["overload settled"] += 1

    def _are_all_up(self) -> bool:
        return len(self.world.serving()) == self.plan.size

    def _ready_workers(self) -> list[WorkerProgram]:
        workers = [one for process in self.world.serving() for one in self.servers_at(process)]
        return [one for one in workers if one.takes_arrivals_since(self.world.scheduler.now)]

    def _gather(self, wanted: Sequence[tuple[HostClient, WorkerProgram]]) -> Iterator[None]:
        """Have each client go to its worker, and retry until it is served there."""

        def missing() -> int:
            unserved = [(client, worker) for client, worker in wanted if worker.live_handle(client.key) is None]
            for client, worker in unserved:
                if not client.calls:
                    self.arrive(worker, client, "reconnect", Random(self._rng.random()))
            return len(unserved)

        return self._settle(missing)

    def _kill_node(self, process: Process) -> Iterator[None]:
        """Its clients reconnect at the other nodes."""
        self._struck = self.servers_at(process)
        orphans = [client for client in self.clients if any(one.live_handle(client.key) for one in self._struck)]
        self.world.kill(process.machine)
        survivors = self._ready_workers()
        yield from self._gather([(client, self._rng.choice(survivors)) for client in orphans])
        self.world.start(process.machine)

    def _strike(self, target: WorkerProgram, way: str) -> Iterator[None]:
        """The clients stay where they are, so `on_arrival` must get their sessions."""
        process, handles = target.process, target.live_handles()
        self._struck = self.servers_at(process) if way.endswith("node") else (target,)
        pause_ns = (self.plan.timing["loop_stall_max_ms"] + BEYOND_DEADLINE_MS) * MS
        if way == "stalled node":
            process.life.stalled_until = self.world.scheduler.now + pause_ns
        elif way == "paused node":
            process.life.paused_until = self.world.scheduler.now + pause_ns
        elif way == "pause":
            target.pause(pause_ns)
        else:
            (target.stop if way == "stop" else target.kill)()

        def missing() -> int:
            if set(handles) & set(target.live_handles()):  # The fault has had no effect yet.
                return len(handles)
            unserved = [client for client in self.clients if not self._is_served(client)]
            self._bring_back_the_ended(unserved)
            return len(unserved)

        yield from self._settle(missing)
        if way in ("kill", "stop"):
            self.start_worker(process)

    def _bring_back_the_ended(self, unserved: Sequence[HostClient]) -> None:
        """Have each client log in again whose session has ended because its node's pause has outlasted the lease.

        Allowed by docs/reference/hosts.md, "The reattach window": "With `terminate`, the cluster ends the session when
        the owner's lease has expired (`OWNER_LOST`)."
        """
        for process in self.world.serving():
            for client in unserved:
                record = process.core.replica.machine.sessions.get(client.key)
                if record is not None and record.reason == OWNER_LOST:
                    self._ended.add(client.key)
        for client in unserved:
            if client.key in self._ended and not client.calls and (workers := self._ready_workers()):
                self.world.reached["overload ended a session"] += 1
                self.arrive(self._rng.choice(workers), client, "login", Random(self._rng.random()))

    def _settle(self, missing: Callable[[], int]) -> Iterator[None]:
        """Wait until no client is missing. A failed release or a refused call makes its session arrive again.

        Allowed by `SessionHost.__init__`: "It receives a new handle, with the client's last binding, for each session
        that is moved here, is taken over, or is still here after an outage, a restart or a failed move."
        """
        began, before, vetoed_before = self.world.scheduler.now, self._arrivals(), self._planned_vetoes()
        while count := missing():
            vetoes = self._planned_vetoes() - vetoed_before
            for session_id, times in (self._arrivals() - before).items():
                if times > ARRIVALS_MAX + vetoes[session_id]:
                    self.world.violation("overload", f"arrivals do not settle: {session_id} has arrived {times} times")
            if self.world.scheduler.now - began > SETTLE_MAX_NS:
                self.world.violation("overload", f"arrivals do not settle: {count} clients wait since {began}")
            yield

    def _arrivals(self) -> Counter[str]:
        return sum((one.arrivals for workers in self._workers.values() for one in workers), Counter())

    def _planned_vetoes(self) -> Counter[str]:
        return sum((one.planned_vetoes for workers in self._workers.values() for one in workers), Counter())
