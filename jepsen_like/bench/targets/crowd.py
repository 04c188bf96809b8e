"""A server with a crowd of clients that reconnect whenever they lose their handles. They use only the public API.

The server is a worker, or embeds its node. Its clients are tasks in the same process, without sockets or handshakes,
because they share the CPUs with the nodes. Times are nanoseconds of CLOCK_BOOTTIME, which all processes share.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any

from jepsen_like.bench.targets.pauses import PauseWatch
from jepsen_like.bench.targets.raftstore_embedded import BINDING
from jepsen_like.bench.targets.raftstore_host import VALUE, fresh_counter, server_and_host
from raftstore import OutcomeUnknown, Reason, Rejected, SessionHandle, Unavailable, calm_collector
from raftstore.local import LocalNode
from raftstore.system.clock import SystemClock

LOGINS_AT_ONCE = 256  # enough for large batches, but filling a server must not be a storm itself
BACK_OFF_FIRST_S = 0.25  # It doubles after each refusal, and a client waits for 50 to 100 % of it.
BACK_OFF_MAX_S = 8.0
START_TICK_S = 0.01  # Clients that are due within one tick start together, which saves a timer for each.
LIFE_HAS_ENDED = (Reason.SESSION_NOT_FOUND, Reason.SESSION_TERMINATED)


@dataclass
class Group:
    """Clients that are counted together."""

    size: int = 0
    handles: dict[str, SessionHandle] = field(default_factory=dict)  # of those that are connected
    dropped: set[str] = field(default_factory=set)
    drops: Counter[str] = field(default_factory=Counter)  # by reason. A client can be dropped several times.
    last_back_ns: int = 0

    def away(self) -> int:
        """Return how many have no live handle. Each handle is checked only if all seem connected, to save CPU time."""
        return self.size - len(self.handles) or sum(not handle for handle in self.handles.values())

    def counts(self) -> dict[str, Any]:
        return {
            "away": self.away(),
            "dropped": len(self.dropped),
            "drops": dict(self.drops),
            "last_back_ns": self.last_back_ns,
        }


class Crowd:
    """One server. Its `own` clients have logged in here, and its `returning` ones come from another server.

    With `endpoint` it is a worker, and otherwise it runs the node `node` of `config`. With `takes_arrivals` it has an
    `on_arrival` that only keeps the handle.
    """

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._prefix = ""  # of the names of its own clients
        self._own = Group()
        self._returning = Group()
        self._inherited: dict[str, SessionHandle] = {}
        self._refusals: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._failure: BaseException | None = None
        on_arrival = self._keep_arrival if given.get("takes_arrivals") else None
        self._server, self._host = server_and_host(given, on_arrival)

    async def open(self) -> None:
        await self._server.start()
        calm_collector()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await self._server.stop()

    # ---- requests
    async def leader(self) -> str | None:
        """Return the leader, if this server embeds a node that knows it."""
        return self._server.status()["leader"] if isinstance(self._server, LocalNode) else None

    async def watch(self) -> dict[str, Any]:
        """Start measuring the pauses of the loop that keeps the handles alive: the node's, or the connection's."""
        renewer = self._server if isinstance(self._server, LocalNode) else self._server._worker
        self._pauses = PauseWatch(renewer._bridge.loop)
        return {}

    async def watched(self) -> dict[str, Any]:
        """Return the longest pauses since `watch`."""
        return self._pauses.end()

    async def log_in(self, prefix: str, count: int) -> dict[str, Any]:
        """Log in this many clients, whose names are the prefix and a number, and return when each has had a handle."""
        names = (f"{prefix}{number}" for number in range(count))
        self._prefix = prefix
        self._own.size = count

        async def one_by_one() -> None:
            for name in names:
                handle = await self._connect(name, has_session=False)
                self._spawn(self._stay(self._own, name, handle))

        await asyncio.gather(*(one_by_one() for _ in range(LOGINS_AT_ONCE)))
        return {}

    async def forget(self) -> dict[str, Any]:
        """Forget the drops and refusals so far."""
        self._own.dropped.clear()
        self._own.drops.clear()
        self._refusals.clear()
        return {}

    async def storm(self, prefix: str, count: int, place: int, places: int, spread_s: float) -> dict[str, Any]:
        """Let a share of another server's clients start to reconnect here, evenly over `spread_s`. Returns at once.

        This server is number `place` of `places` that share them.
        """
        names = [f"{prefix}{number}" for number in range(place, count, places)]
        self._returning.size += len(names)
        self._spawn(self._start_evenly(names, spread_s))
        return {}

    async def counts(self) -> dict[str, Any]:
        """Return the state of both groups, the refusals by reason, and how many inherited handles are live."""
        if self._failure is not None:
            raise self._failure
        return {
            "own": self._own.counts(),
            "returning": self._returning.counts(),
            "refusals": dict(self._refusals),
            "inherited": sum(map(bool, self._inherited.values())),
        }

    # ---- the clients
    async def _start_evenly(self, names: list[str], spread_s: float) -> None:
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        for number, name in enumerate(names):
            early_s = begun_s + spread_s * number / len(names) - loop.time()
            if early_s > START_TICK_S:
                await asyncio.sleep(early_s)
            self._spawn(self._come_back(name))

    async def _come_back(self, name: str) -> None:
        await self._stay(self._returning, name, await self._connect(name, has_session=True))

    async def _stay(self, group: Group, name: str, handle: SessionHandle) -> None:
        """Keep a client connected until the process ends."""
        while True:
            group.handles[name] = handle
            group.last_back_ns = SystemClock.now_ns()
            reason = await handle.wait_ended()
            del group.handles[name]
            group.dropped.add(name)
            group.drops[str(reason)] += 1
            await asyncio.sleep(_jittered(BACK_OFF_FIRST_S))
            handle = await self._connect(name, has_session=True)

    async def _connect(self, name: str, *, has_session: bool) -> SessionHandle:
        """Retry until the client has a handle. The trial bounds how long that may take."""
        back_off_s = BACK_OFF_FIRST_S
        while True:
            try:
                if not has_session:
                    return await self._host.login(name, binding=BINDING, value=VALUE)
                session = await self._host.get(name)
                return await self._host.reconnect(session, binding=BINDING, counter=fresh_counter())
            except (Rejected, Unavailable, OutcomeUnknown) as refusal:
                self._refusals[str(refusal.reason)] += 1
                if refusal.reason in LIFE_HAS_ENDED:
                    has_session = False
            await asyncio.sleep(_jittered(back_off_s))
            back_off_s = min(2 * back_off_s, BACK_OFF_MAX_S)

    def _keep_arrival(self, handle: SessionHandle) -> None:
        if not handle.session_id.startswith(self._prefix):  # After a lapse, its own sessions are offered to it too.
            self._inherited[handle.session_id] = handle

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self._failure is None and not task.cancelled():
            self._failure = task.exception()


def _jittered(seconds: float) -> float:
    return random.uniform(seconds / 2, seconds)


def target(given: Mapping[str, Any]) -> Crowd:
    return Crowd(given)
