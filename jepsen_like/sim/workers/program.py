"""A server in a worker process, using the production code for both ends of the worker protocol.

A worker has its own lifetime, event loop and clock. It outlives its node's processes and connects to each new one.
A varied or overloaded worker has a second loop for its connection, like `WorkerHost`. Any other has only one.
"""

import asyncio
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from random import Random
from typing import Any, cast

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.program import Server, ServerOptions, Watched
from jepsen_like.sim.machine.virtual_time import MS, Life, SimClock, SimLoop
from jepsen_like.sim.plans.bounds import UNSENT_BYTES
from jepsen_like.sim.plans.plan import Plan
from jepsen_like.sim.workers.gone_callers import Callers
from jepsen_like.sim.workers.socket import SocketEnd, join
from raftstore import Reason, SessionHandle, Unavailable, WorkerHost
from raftstore.host.callbacks import Options
from raftstore.host.worker.calls import Call, WaitingCalls
from raftstore.host.worker.worker import WorkerClient
from raftstore.node.workers.link import OpenCall, WorkerLink
from raftstore.protocol.worker_wire import Message
from raftstore.system import backlog
from raftstore.system.bridge import Bridge

# A worker polls a node that has no lease 50 times per second, which would dominate a run's events. After this many
# consecutive refusals, further ones are therefore delayed.
PROMPT_REFUSALS = 5
REFUSAL_DELAY_NS = 180 * MS


def _is_overrun(plan: Plan, end: SocketEnd) -> bool:
    """Whether the connection has exceeded a small bound on its unread data, which closes it."""
    bound = plan.bounds.get(UNSENT_BYTES)
    return bound is not None and max(end.most_unread, end.peer.most_unread) > bound


def _new_loop(world: World, name: str, life: Life, clock: SimClock, *, is_main: bool) -> SimLoop:
    loop = SimLoop(world.scheduler, life, lambda text: world.violation("exception", f"{name}: {text}"), is_main=is_main)
    loop.rate, loop.clock = clock.rate, clock.now_ns
    return loop


class _SimHost(WorkerHost):
    def __init__(self, worker: WorkerClient) -> None:
        self._host = self._worker = worker


class _SimLink(WorkerLink):
    def __init__(self, process: Process, program: WorkerProgram) -> None:
        super().__init__(process.node.asked_by(program.name))
        self._program = program
        self._process = process
        self._refusals = 0
        self.callers = Callers()

    def received(self, message: Message) -> None:
        self.callers.last_read = message.get("id", self.callers.last_read)
        super().received(message)

    def connection_lost(self, exc: Exception | None) -> None:
        self.callers.have_all_gone = len(self._open) <= backlog.SLICE_HANDLES_MAX  # More take several steps.
        super().connection_lost(exc)

    def _deadline(self, _request: Message) -> Message:
        answer = super()._deadline(_request)
        if answer["valid_ms"]:
            self._check_events_came_first()
        self._refusals = 0 if answer["valid_ms"] else self._refusals + 1
        if self._refusals > PROMPT_REFUSALS:
            cast("SocketEnd", self.transport).peer.hold(REFUSAL_DELAY_NS)
        return answer

    def _start(self, call: OpenCall) -> None:
        self._program.note_receiver(self._process, call.request)
        host = self._process.world.plan.host
        if host is not None and host.costs is not None:
            self._process.loop.spend(host.costs.call_ms * MS)
        super()._start(call)
        if call.driven is not None:
            self.callers.follow(self._process, call.driven, call.request)

    def _check_events_came_first(self) -> None:
        """Check that the new deadline covers no handle that has ended, or whose session has left the owned set."""
        process = self._process
        for handle in self._worker._handles.values():
            if not handle.is_notified and (handle.reason is not None or handle.session_id not in process.runtime.owned):
                detail = f"{process.name} granted a deadline before the release event of {handle.session_id}"
                process.world.violation("workers", detail)

    def _released(self, message: Message) -> None:
        if (value := message.get("value")) is not None:
            answer, process = {"value": b64decode(value).decode()}, self._process
            process.world.record("observer", "info", "host_answer", value=answer, node=process.node_id)
            self._program.on_value_read(process, answer["value"])
        super()._released(message)

    def broken(self, problem: str) -> None:
        # Allowed by docs/reference/worker-protocol.md, "Errors": "It is also closed when 32 MiB of output are waiting
        # for you to read."
        is_overrun = _is_overrun(self._process.world.plan, cast("SocketEnd", self.transport))
        if not self._process.life.is_dead and not is_overrun:
            self._process.world.violation("exception", f"{self._process.name} disconnected a worker: {problem}")


class WorkerProgram(Server):
    """One worker process. `process` is the node process that it last connected to.

    `on_lapse` is called whenever its deadline expires or is voided.
    """

    def __init__(
        self,
        world: World,
        process: Process,
        name: str,
        poll_everywhere: Callable[[], None],
        on_lapse: Callable[[WorkerProgram], None],
        options: ServerOptions | None = None,
    ) -> None:
        rng, bound = Random(f"worker:{world.plan.seed}:{name}"), world.plan.drift_ppm
        self.clock = SimClock(world.scheduler, rng.randrange(10**12), rng.choice((-bound, 0, bound)))
        life = Life()
        life.watch = self.poll
        loop = _new_loop(world, name, life, self.clock, is_main=True)
        super().__init__(world, process, name, loop, poll_everywhere, options)
        assert world.plan.host is not None
        has_thread = world.plan.host.is_varied or world.plan.host.costs is not None
        self._connection_loop = _new_loop(world, name, life, self.clock, is_main=False) if has_thread else loop
        self.socket: SocketEnd | None = None
        self.stopped_at = 0  # when it was last paused or killed
        self.is_stopping = False
        self.covered_since = 0  # when its current, unbroken series of deadlines began
        self.on_value_read: Callable[[Process, str], None] = lambda *_: None  # gets each last value that a node reads
        self._on_lapse = on_lapse
        self._until_ns = 0  # its current deadline, as last observed
        self._gaps: list[tuple[int, int]] = []  # from when until when it was without a deadline, except for now
        self._lapsed_at = 0  # when it last lost its deadline
        self._covered: list[Watched] = []  # the handles received since its last lapse
        self._orphans: list[Watched] = []  # the handles whose connection was lost before the server saw them
        self._opened_at: dict[str, int] = {}  # when it last received a handle, by session
        self._receivers: dict[str, tuple[Process, int]] = {}  # who last got a call and when, by its subject
        bridge = Bridge(cast("asyncio.AbstractEventLoop", self._connection_loop), None, lambda: None)
        arguments = Options(**self._host_arguments())
        self._worker = WorkerClient(name, self._connect, self.clock, SessionHandle, arguments, lambda: bridge)
        self.stop_host: Callable[[], Awaitable[None]] = partial(self._worker.stop, drain=bool(arguments.on_notice))
        loop.run(self._worker.begin)
        self._count_waits(self._worker._connection.waiting)
        self._callers = Callers()  # those of the newest connection
        for name in ("abandon", "_time_out"):
            connection = self._worker._connection
            setattr(connection, name, partial(self._give_up, getattr(connection, name)))

    def _give_up(self, give_up: Callable[..., None], call: Call, *more: object) -> None:
        """Note that the caller of a call at the node has gone."""
        give_up(call, *more)
        if call.deliver is None and call.link is not None and call.link.is_connected:
            self._callers.gone_after[call.request["id"]] = call.link._last_id
            self._world.reached["caller leaves a call at the node"] += 1

    def _count_waits(self, waiting: WaitingCalls) -> None:
        add, reached = waiting.add, self._world.reached

        def add_and_count(call: Call, now_ns: int) -> None:
            add(call, now_ns)
            reached["call waits in a worker"] += 1
            if waiting.is_full(call.request["op"]):
                reached["worker's line is full"] += 1

        waiting.add = add_and_count  # type: ignore[method-assign]

    @property
    def host(self) -> WorkerHost:
        """The worker's host. It requires a connection, because the history must name the cluster of each call."""
        if not self.is_connected:
            raise Unavailable(Reason.NODE_STOPPING, f"{self.name} is not connected")
        return _SimHost(self._worker)

    @property
    def shown_handles(self) -> Mapping[str, SessionHandle]:
        return _SimHost(self._worker).handles

    @property
    def is_connected(self) -> bool:
        return self.socket is not None and self.socket.is_open

    @property
    def connection(self) -> SocketEnd | None:
        return self.socket if self.socket is not None and self.socket.is_open and self.socket.peer.is_open else None

    @property
    def is_overrun(self) -> bool:
        return self.socket is not None and _is_overrun(self._world.plan, self.socket)

    @property
    def is_running(self) -> bool:
        return not self.life.is_dead and self.life.paused_until <= self._world.scheduler.now

    @property
    def deadline_at(self) -> int:
        """When its deadline expires, in world time."""
        return self.clock.world_ns(self._until_ns)

    def takes_arrivals_since(self, since: int) -> bool:
        is_steady = self._until_ns > 0 and max(self.covered_since, self.troubled_until) < since
        return self.options.has_on_arrival and is_steady and not self.is_stopping

    def is_untroubled_since(self, since: int) -> bool:
        return super().is_untroubled_since(since) and not self.is_overrun

    def has_had(self, session_id: str, since: int) -> bool:
        """Whether it has received a handle for this session since the given time."""
        return self._opened_at.get(session_id, 0) >= since

    async def _connect(self, protocol: asyncio.Protocol) -> None:
        process, scheduler = self.process.machine.process, self._world.scheduler
        if process is None or process not in self._world.serving():
            raise ConnectionRefusedError("the node is not running")
        links: list[_SimLink] = []
        process.loop.run(lambda: links.append(_SimLink(process, self)))
        self.process, self.socket = process, SocketEnd(scheduler, self._connection_loop, protocol)
        self._callers = links[0].callers
        join(self.socket, SocketEnd(scheduler, process.loop, links[0]))

    # --- recording -------------------------------------------------------------------------------------------
    def note_receiver(self, process: Process, request: Message) -> None:
        """Remember which process has got this call."""
        if request["op"] in ("login", "reconnect", "get"):
            subject = request["session_id"] if request["op"] == "get" else request["binding"]["transport_id"]
            self._receivers[subject] = process, self._world.scheduler.now

    def receiver_of(self, subject: str, since: int) -> Process | None:
        """A call that waits in the worker may reach the node's next process, even in a restored cluster."""
        process, received_at = self._receivers.get(subject, (None, 0))
        return process if received_at >= since else None

    def _opened(self, watched: Watched) -> dict[str, Any]:
        remote = watched.handle._remote
        is_orphan = remote.link is not self._worker._link
        if is_orphan:
            watched.connection = None
        (self._orphans if is_orphan else self._covered).append(watched)
        self._opened_at[watched.handle.session_id] = self._world.scheduler.now
        made = self._made(watched.handle, remote.number)
        fields = {"worker": self.name, "life": watched.handle.session.created_at_ms, "made": made["index"]}
        return fields if watched.is_live else {**fields, "lapsed_at": self._first_lapse_since(made["time"])}

    def _first_lapse_since(self, since: int) -> int | None:
        """Return the first time since then at which it had no deadline, or None."""
        gaps = self._gaps if self._until_ns else [*self._gaps, (self._lapsed_at, self._world.scheduler.now)]
        return next((max(began, since) for began, ended in gaps if ended >= since), None)

    def poll(self) -> None:
        super().poll()
        while self._orphans:
            self._record("handle_lapsed", self._orphans.pop(0))
        link, now_ns = self._worker._link, self.clock.now_ns()
        until_ns = 0 if link is None or self.life.is_dead else link._until_ns
        if self._until_ns and min(until_ns, self._until_ns) <= now_ns:
            covered, self._covered = self._covered, []
            for watched in covered:
                self._record("handle_lapsed", watched)
            self._lapsed_at = self._world.scheduler.now
            self._on_lapse(self)
        if min(until_ns, self._until_ns) <= now_ns:
            self.covered_since = self._world.scheduler.now
            if until_ns > now_ns:
                self._gaps.append((self._lapsed_at, self.covered_since))
        self._until_ns = until_ns if until_ns > now_ns else 0

    # --- faults ----------------------------------------------------------------------------------------------
    def pause(self, lasts_ns: int) -> None:
        self.stopped_at = self._world.scheduler.now
        self.life.paused_until = self._trouble(lasts_ns)
        self._world.scheduler.at(self.deadline_at, self.poll)

    def read_slowly(self, lag_ns: int, lasts_ns: int) -> None:
        if self.socket is not None:
            self._trouble(lag_ns + lasts_ns)
            self.socket.lag_ns = lag_ns
            self._world.later(lasts_ns, setattr, self.socket, "lag_ns", 0)

    def lose_connection(self, unnoticed_ns: int) -> None:
        """Drop the connection. The node notices immediately, and the worker only later."""
        if self.socket is not None:
            self._trouble(unnoticed_ns)
            self.socket.peer.cut()
            self._world.later(unnoticed_ns, self.socket.cut)

    def stop(self) -> None:
        """Shut down gracefully, as for a reload."""

        async def stop() -> None:
            await self.stop_host()
            self._world.later(0, self.kill)

        if not self.life.is_dead:
            self.is_stopping = True
            self.loop.start(stop())

    def _is_on_programs_loop(self, task: asyncio.Task[Any]) -> bool:
        return super()._is_on_programs_loop(task) or task in self._worker._application._releases._workers

    def kill(self) -> None:
        if self.socket is not None:
            self.socket.abort()
        self.stopped_at = self._trouble(0)
        self.die()
        self.poll()

    def die(self) -> None:
        super().die()
        self._connection_loop.die()

    def _trouble(self, lasts_ns: int) -> int:
        until = self._world.scheduler.now + lasts_ns
        self.troubled_until = max(self.troubled_until, until)
        return until
