"""A single-process server that uses handles. It records their states for `checkers/handles.py`.

It polls its handles after every event in its process. Whenever any server gets a handle, all servers poll theirs at the
same instant, so the history shows two live handles however briefly they overlap.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple

from jepsen_like.history import Event
from jepsen_like.sim.cluster.process import RELEASE_FAILS, Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.end_watch import check_told
from jepsen_like.sim.machine.virtual_time import MS, SimLoop
from jepsen_like.sim.plans.hosts import draw_keep_alive
from jepsen_like.sim.plans.plan import Plan
from raftstore import Notice, SessionHandle, SessionHost, WorkerHost
from raftstore.host.dispatch import RELEASE_MAX_S, _TimedRelease

ENDED_KEPT = 12  # how many ended handles a server keeps polling, because they must stay false
POLL_MS = 1_000  # the interval between checks for false handles that have not ended
RELEASE_S = (0, 0.001, 0.03)
SLOW_RELEASE_S = (2, 6)  # for a client whose release is slow each time; the longer one always times out
WITH_VETO = 0.6  # the share of varied servers whose failing `on_release` keeps the session
WITHOUT_NOTICES = 0.2  # the share of varied servers that have no `on_notice`, in a run in which the others do
LAST_VALUES = 0.7  # the share of releases that return a last value


class ServerOptions(NamedTuple):
    """How one server sets up its host."""

    ttl_ms: int | None
    keep_alive: bool | None
    has_on_arrival: bool
    has_on_release: bool
    release_veto: bool = True


def draw_options(plan: Plan, name: str) -> ServerOptions:
    """Return the options of the server with this name. Embedded servers differ only in their veto."""
    assert plan.host is not None
    planned = ServerOptions(plan.host.ttl_ms, plan.host.keep_alive, plan.host.has_on_arrival, plan.releases)
    if not plan.host.is_varied:
        return planned
    planned = planned._replace(release_veto=Random(f"veto:{plan.seed}:{name}").random() < WITH_VETO)
    if not plan.host.workers:
        return planned
    rng = Random(f"options:{plan.seed}:{name}")
    return planned._replace(
        ttl_ms=rng.choice((planned.ttl_ms, None)),
        keep_alive=draw_keep_alive(rng),
        has_on_arrival=rng.random() < (0.6 if planned.has_on_arrival else 0.3),
        has_on_release=rng.random() < (0.9 if planned.has_on_release else 0.3),
    )


def slow_release_s(plan: Plan, session_id: str) -> int:
    """Return how long each release of this session takes at any server, or 0 if it is not one of the slow ones."""
    assert plan.host is not None
    rng = Random(f"slow release:{plan.seed}:{session_id}")
    return rng.choice(SLOW_RELEASE_S) if rng.random() < plan.host.slow_releases else 0


def text_of(value: bytes | None) -> str | None:
    """Return a session's value as a history shows it."""
    return None if value is None else value.decode()


@dataclass
class Watched:
    """A handle, and its state as last observed by its server."""

    handle: SessionHandle
    name: str
    connection: object  # what linked its server to the node when it was opened
    is_live: bool = False
    made: int = 0  # the index of the event in which its node has made it
    has_ended: bool = False
    false_ms: int = 0  # how long the server has run while the handle was false but had not ended
    releases: list[dict[str, Any]] = field(default_factory=list)  # the values of its `handle_release` events
    has_raised: bool = False  # whether its `on_release` has ever raised an error of its own
    notices: list[Notice] = field(default_factory=list)


class Server(ABC):
    """A server on `loop` whose node is in `process`. `poll_everywhere` makes all servers poll their handles."""

    def __init__(
        self,
        world: World,
        process: Process,
        name: str,
        loop: SimLoop,
        poll_everywhere: Callable[[], None],
        options: ServerOptions | None = None,
    ) -> None:
        self.process = process
        self.name = name
        self.loop = loop
        self.life = loop.life
        self.bad_releases = 0  # how many upcoming releases go wrong; they hang and fail in turn, and the last fails
        self.options = options or draw_options(world.plan, name)
        self.troubled_until = 0  # when this server's last fault ends
        self.on_last_value: Callable[[Server, Watched, str], None] = lambda *_: None  # gets those returned in time
        self.send_client: Callable[[str, str, Random], None] = lambda *_: None  # gets a session's id, and a node's
        self.failed_releases: set[str] = set()  # the sessions whose release it has vetoed, until one succeeds
        self.arrivals: Counter[str] = Counter()  # how often `on_arrival` has got each session
        self.planned_vetoes: Counter[str] = Counter()  # how often its release was meant to fail, and to keep it here
        self.hangs_until = 0  # when its last `on_release` that hangs would end
        self._database = asyncio.Lock()  # stands for a connection that the releases share
        self._interrupted: dict[object, bool] = {}  # the tasks that it has canceled, and whether a callback has noticed
        self._world = world
        self._poll_everywhere = poll_everywhere
        self._rng = Random(f"host:{world.plan.seed}:{name}")
        self._notice_rng = Random(f"notices:{world.plan.seed}:{name}")
        self._all: dict[SessionHandle, Watched] = {}
        self._asked: list[Watched] = []
        loop.call_later(POLL_MS / 1_000, self._count_false_time)

    @property
    @abstractmethod
    def host(self) -> SessionHost | WorkerHost:
        """The object through which the server makes its calls."""

    @property
    def shown_handles(self) -> Mapping[str, SessionHandle]:
        """The `handles` of its host."""
        return self.host.handles

    @property
    def connection(self) -> object:
        """What currently links the server to its node."""
        return self.process

    def receiver_of(self, subject: str, since: int) -> Process | None:
        """Return the process to which a worker has sent a call since then. `subject` is its binding, or its session."""
        return None

    def _host_arguments(self) -> dict[str, Any]:
        return {
            "ttl_ms": self.options.ttl_ms,
            "keep_alive": self.options.keep_alive,
            "on_arrival": self._arrived if self.options.has_on_arrival else None,
            "on_release": self._release if self.options.has_on_release else None,
            "release_veto": self.options.release_veto,
            **self._notice_arguments(),
        }

    def _notice_arguments(self) -> dict[str, Any]:
        host = self._world.plan.host
        assert host is not None
        if not host.notice_ms or (host.is_varied and self._notice_rng.random() < WITHOUT_NOTICES):
            return {}
        return {"on_notice": self._noticed, "notice_ms": host.notice_ms}

    def is_untroubled_since(self, since: int) -> bool:
        """Whether it has had no fault since then, and no `on_release` that hangs."""
        return max(self.troubled_until, self.hangs_until) < since

    def takes_arrivals_since(self, since: int) -> bool:
        """Whether it has been able to call `on_arrival` at all times since then, as far as its node was."""
        return self.options.has_on_arrival

    def die(self) -> None:
        """End the server's process."""
        self.loop.die()

    def cancel_tasks(self) -> None:
        """Cancel the library's tasks that a real program would find on its loop, each at most once."""
        for task in self.loop.tasks():
            if task not in self._interrupted and self._is_on_programs_loop(task) and task.cancel():
                self._interrupted[task] = False

    def _is_on_programs_loop(self, task: asyncio.Task[Any]) -> bool:
        """A simulated process has one loop, where a real node or connection has its own."""
        return getattr(task.get_coro(), "cr_code", None) is _TimedRelease.run.__code__

    def live_handles(self) -> list[SessionHandle]:
        return [one.handle for one in self._asked if one.is_live]

    def watched(self) -> list[Watched]:
        """Return all handles that it has ever had."""
        return list(self._all.values())

    def live_handle(self, session_id: str) -> SessionHandle | None:
        return next((handle for handle in self.live_handles() if handle.session_id == session_id), None)

    def serve(self, handle: SessionHandle) -> None:
        """Start serving a handle that a call returned or that has arrived."""
        self._watch(handle)

    def _released(self, handle: SessionHandle) -> None:  # noqa: B027 - only some servers have a data path
        """Remove the session from a data path outside this process."""

    @abstractmethod
    def _opened(self, watched: Watched) -> dict[str, Any]:
        """Return additional history fields for a new handle, including the index of the event that `made` it."""

    def _made(self, handle: SessionHandle, number: int) -> Event:
        """Return the event in which the node made a handle with this number, or an embedded one at this version."""
        history: list[Event] = self._world.history
        events = (one for one in reversed(history) if one["f"] == "host_made")
        label = f"{self.name}:{number}"
        return next(one for one in events if (one["key"], one["value"]["label"]) == (handle.session_id, label))

    def _arrived(self, handle: SessionHandle) -> None:
        self._world.reached["host arrival"] += 1
        self.arrivals[handle.session_id] += 1
        self._spend_on_callback()
        self.serve(handle)

    async def _noticed(self, handle: SessionHandle, notice: Notice) -> None:
        assert self._world.plan.host is not None
        self._watch(handle).notices.append(notice)
        way = self._notice_rng.choice(self._world.plan.host.notice_ways)
        self._world.reached[f"notice {way}"] += 1
        if way == "hang":
            await asyncio.Event().wait()
        elif way != "ignore":
            node_id = notice.node_id if way == "obey" else self.process.node_id
            self.send_client(handle.session_id, node_id, self._notice_rng)

    def _spend_on_callback(self) -> None:
        host = self._world.plan.host
        if host is not None and host.costs is not None:
            self.loop.spend(host.costs.callback_ms * MS)

    def _watch(self, handle: SessionHandle) -> Watched:
        """Track a handle. `on_release` may deliver it before the call that opened it returns, or instead of that."""
        if handle not in self._all:
            self._poll_everywhere()
            watched = Watched(handle, f"{self.name}#{len(self._all)}", self.connection, bool(handle))
            self._all[handle] = watched
            self._asked.append(watched)
            opened = self._record(
                "handle_opened",
                watched,
                live=watched.is_live,
                incarnation=f"{self.process.core.incarnation:016x}",
                cluster=self.process.core.raft.cluster_id,
                state_version=handle.session.state_version,
                binding=handle.binding.transport_id,
                value=text_of(handle.value),
                has_on_release=self.options.has_on_release,
                release_veto=self.options.release_veto,
                **self._opened(watched),
            )
            watched.made = opened["made"]
            self.loop.create_task(self._await_end(watched))
            self._check_shown()
        return self._all[handle]

    def _check_shown(self) -> None:
        """Require that the host shows exactly the handles that the server has just found live.

        The checker of histories convicts one that is live after its end, and names that cause.
        """
        live = {handle.session_id: handle for handle in self.live_handles() if handle.reason is None}
        if not self.life.is_dead and self.shown_handles != live:
            self._world.violation("handles", f"{self.name} shows {sorted(self.shown_handles)}, and has {sorted(live)}")

    def poll(self) -> None:
        """Poll the handles and record each change. The handles of a dead process count as false."""
        for watched in self._asked:
            is_live = not self.life.is_dead and bool(watched.handle)
            if is_live != watched.is_live:
                watched.is_live = is_live
                self._record("handle_turned", watched, live=is_live, is_drained=self.process.is_drained)
                is_shown = not self.life.is_dead and self.shown_handles.get(watched.handle.session_id) is watched.handle
                if is_shown and not is_live:
                    self._world.violation("handles", f"{self.name} still shows {watched.name}, which is not live")

    async def _await_end(self, watched: Watched) -> None:
        reason = await watched.handle.wait_ended()
        self.poll()
        watched.has_ended = True
        self._world.reached[f"handle {reason}"] += 1
        self._record("handle_ended", watched, reason=reason)
        check_told(self._world, watched.name, watched.handle, watched.made)
        self._check_shown()
        for old in [one for one in self._asked if one.has_ended and not one.is_live][:-ENDED_KEPT]:
            self._asked.remove(old)

    def _count_false_time(self) -> None:
        for watched in self._asked:
            if not watched.is_live and not watched.has_ended:
                watched.false_ms += POLL_MS
                self._record("handle_lingers", watched, false_ms=watched.false_ms)
        self.loop.call_later(POLL_MS / 1_000, self._count_false_time)

    async def _release(self, handle: SessionHandle) -> bytes | None:
        """Remove the session from the data path. This occasionally fails or times out."""
        watched, rng, began = self._watch(handle), self._rng, self.loop.time()
        self.poll()
        self._spend_on_callback()
        entry = self._record("handle_release", watched, outcome=None, until=None, value=None, is_late=False)
        watched.releases.append(entry)
        chance = 1.0 if self._world.is_ending or self._lock_s else rng.random()
        if self.bad_releases and not self._world.is_ending:
            self.bad_releases -= 1
            chance = 0.0 if self.bad_releases % 2 else RELEASE_FAILS
        slow_s = 0 if self._world.is_ending else slow_release_s(self._world.plan, handle.session_id)
        if chance < 2 * RELEASE_FAILS and self.options.release_veto:
            self.planned_vetoes[handle.session_id] += 1
        try:
            await self._work(10 if chance < RELEASE_FAILS else slow_s or rng.choice(RELEASE_S))
            if chance < 2 * RELEASE_FAILS:
                watched.has_raised = True
                raise OSError("the device is busy")
        except OSError, asyncio.CancelledError:
            if self.options.release_veto:
                self.failed_releases.add(handle.session_id)
            entry |= {"outcome": "fail", "until": self._world.scheduler.now}
            if self._interrupted.get(task := asyncio.current_task()) is False:
                self._interrupted[task] = entry["is_interrupted"] = True
                self._world.reached["interrupted release"] += 1
            raise
        self._released(handle)
        last_value = f"last-{watched.name}" if rng.random() < LAST_VALUES else None
        is_late = self.loop.time() - began >= RELEASE_MAX_S  # after a pause, the callback may beat its overdue timer
        entry |= {"outcome": "ok", "until": self._world.scheduler.now, "value": last_value, "is_late": is_late}
        if not is_late:
            self.failed_releases.discard(handle.session_id)
        # Allowed by `SessionHost.__init__`: "If the callback raises or takes longer than three seconds, the session
        # stays here, and `raftstore status` names it."
        if last_value is not None and not is_late:
            self.on_last_value(self, watched, last_value)
        return None if last_value is None else last_value.encode()

    @property
    def _lock_s(self) -> float:
        assert self._world.plan.host is not None
        return self._world.plan.host.release_lock_ms / 1_000

    async def _work(self, takes_s: float) -> None:
        """Spend the time of one release."""
        if takes_s >= RELEASE_MAX_S:
            self.hangs_until = max(self.hangs_until, self._world.scheduler.now + int(takes_s * 1_000) * MS)
        assert self._world.plan.host is not None
        if (share := self._world.plan.host.interruptions) and self._rng.random() < share:
            self.loop.call_later(self._rng.uniform(0, takes_s), self.cancel_tasks)
        await asyncio.sleep(takes_s)
        for _ in range(self._world.plan.host.release_queries if self._lock_s else 0):
            async with self._database:
                await asyncio.sleep(self._lock_s)

    def record(self, f: str, handle: SessionHandle, **fields: Any) -> dict[str, Any]:
        """Add an event about one of this server's handles to the history, and return its value."""
        return self._record(f, self._all[handle], **fields)

    def _record(self, f: str, watched: Watched, **fields: Any) -> dict[str, Any]:
        value = {"handle": watched.name, **fields}
        self._world.record("observer", "info", f, key=watched.handle.session_id, value=value, node=self.process.node_id)
        return value


class HostProgram(Server):
    """A server built on `SessionHost`, running in its node's process."""

    def __init__(self, world: World, process: Process, poll_everywhere: Callable[[], None]) -> None:
        super().__init__(world, process, process.name, process.loop, poll_everywhere)
        self._host = SessionHost(process.node, **self._host_arguments())
        self._lease_until_ns = 0  # as last observed
        self._unleased_at = 0  # when its node was last seen without a lease
        self._leased: list[Watched] = []  # the handles received since its node last lost its lease
        process.on_event.append(self.poll)

    @property
    def host(self) -> SessionHost:
        return self._host

    def _opened(self, watched: Watched) -> dict[str, Any]:
        made = self._made(watched.handle, self.process.bound_versions[watched.handle])
        if self._unleased_at >= made["time"] and not watched.is_live:
            return {"made": made["index"], "is_unleased": True}
        self._leased.append(watched)
        return {"made": made["index"]}

    def poll(self) -> None:
        super().poll()
        previous_ns, runtime = self._lease_until_ns, self.process.runtime
        self._lease_until_ns = 0 if runtime is None or self.life.is_dead else runtime.owned.lease_until_ns
        if min(previous_ns, self._lease_until_ns) <= self.loop.clock():
            self._unleased_at = self._world.scheduler.now
            while self._leased:
                self._record("handle_unleased", self._leased.pop(0))

    def serve(self, handle: SessionHandle) -> None:
        # Without the veto, a server must check its handles, and can have no data path outside its process.
        if self._watch(handle).is_live and self.options.has_on_release and self.options.release_veto:
            self.process.gateway.begin(handle.session_id, handle.epoch)

    def _released(self, handle: SessionHandle) -> None:
        self.process.gateway.end(handle.session_id, handle.epoch)
