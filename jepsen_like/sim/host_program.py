"""A single-process server that uses handles. It records their states for `checkers/handles.py`.

It polls its handles after every event in its process. Whenever any server gets a handle, all servers poll theirs at the
same instant, so the history shows two live handles however briefly they overlap.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from jepsen_like.sim.process import RELEASE_FAILS, Process
from jepsen_like.sim.virtual_time import SimLoop
from jepsen_like.sim.world import World
from raftstore import SessionHandle, SessionHost, WorkerHost

ENDED_KEPT = 12  # how many ended handles a server keeps polling, because they must stay false
POLL_MS = 1_000  # the interval between checks for false handles that have not ended
RELEASE_S = (0, 0.001, 0.03)
LAST_VALUES = 0.7  # the share of releases that return a last value


@dataclass
class Watched:
    """A handle, and its state as last observed by its server."""

    handle: SessionHandle
    name: str
    is_live: bool = False
    has_ended: bool = False
    false_ms: int = 0  # how long the server has run while the handle was false but had not ended


class Server(ABC):
    """A server on `loop` whose node is in `process`. `poll_everywhere` makes all servers poll their handles."""

    def __init__(
        self, world: World, process: Process, name: str, loop: SimLoop, poll_everywhere: Callable[[], None]
    ) -> None:
        self.process = process
        self.name = name
        self.loop = loop
        self.life = loop.life
        self.bad_releases = 0  # how many upcoming releases go wrong; they hang and fail in turn, and the last fails
        self._world = world
        self._poll_everywhere = poll_everywhere
        self._rng = Random(f"host:{world.plan.seed}:{name}")
        self._all: dict[SessionHandle, Watched] = {}
        self._asked: list[Watched] = []
        loop.call_later(POLL_MS / 1_000, self._count_false_time)

    @property
    @abstractmethod
    def host(self) -> SessionHost | WorkerHost:
        """The object through which the server makes its calls."""

    def _options(self) -> dict[str, Any]:
        plan = self._world.plan
        assert plan.host is not None
        return {
            "ttl_ms": plan.host.ttl_ms,
            "keep_alive": plan.host.keep_alive,
            "on_arrival": self._arrived if plan.host.has_on_arrival else None,
            "on_release": self._release if plan.releases else None,
        }

    def live_handles(self) -> list[SessionHandle]:
        return [one.handle for one in self._asked if one.is_live]

    def live_handle(self, session_id: str) -> SessionHandle | None:
        return next((handle for handle in self.live_handles() if handle.session_id == session_id), None)

    def serve(self, handle: SessionHandle) -> None:
        """Start serving a handle that a call returned or that has arrived."""
        self._watch(handle)

    def _released(self, handle: SessionHandle) -> None:  # noqa: B027 - only some servers have a data path
        """Remove the session from a data path outside this process."""

    def _opened(self, watched: Watched) -> dict[str, Any]:
        """Return additional history fields for a new handle."""
        return {}

    def _arrived(self, handle: SessionHandle) -> None:
        self._world.reached["host arrival"] += 1
        self.serve(handle)

    def _watch(self, handle: SessionHandle) -> Watched:
        """Track a handle. `on_release` may deliver it before the call that opened it returns, or instead of that."""
        if handle not in self._all:
            self._poll_everywhere()
            watched = self._all[handle] = Watched(handle, f"{self.name}#{len(self._all)}", bool(handle))
            self._asked.append(watched)
            self._record(
                "handle_opened",
                watched,
                live=watched.is_live,
                incarnation=f"{self.process.core.incarnation:016x}",
                cluster=self.process.core.raft.cluster_id,
                state_version=handle.session.state_version,
                binding=handle.binding.transport_id,
                **self._opened(watched),
            )
            self.loop.create_task(self._await_end(watched))
        return self._all[handle]

    def poll(self) -> None:
        """Poll the handles and record each change. The handles of a dead process count as false."""
        for watched in self._asked:
            is_live = not self.life.is_dead and bool(watched.handle)
            if is_live != watched.is_live:
                watched.is_live = is_live
                self._record("handle_turned", watched, live=is_live, is_drained=self.process.is_drained)

    async def _await_end(self, watched: Watched) -> None:
        reason = await watched.handle.wait_ended()
        self.poll()
        watched.has_ended = True
        self._world.reached[f"handle {reason}"] += 1
        self._record("handle_ended", watched, reason=reason)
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
        watched, rng = self._watch(handle), self._rng
        self.poll()
        entry = self._record("handle_release", watched, outcome=None, until=None, value=None)
        chance = 1.0 if self._world.is_ending else rng.random()
        if self.bad_releases and not self._world.is_ending:
            self.bad_releases -= 1
            chance = 0.0 if self.bad_releases % 2 else RELEASE_FAILS
        try:
            await asyncio.sleep(10 if chance < RELEASE_FAILS else rng.choice(RELEASE_S))
            if chance < 2 * RELEASE_FAILS:
                raise OSError("the device is busy")
        except (OSError, asyncio.CancelledError):
            entry |= {"outcome": "fail", "until": self._world.scheduler.now}
            raise
        self._released(handle)
        last_value = f"last-{watched.name}" if rng.random() < LAST_VALUES else None
        entry |= {"outcome": "ok", "until": self._world.scheduler.now, "value": last_value}
        return None if last_value is None else last_value.encode()

    def _record(self, f: str, watched: Watched, **fields: Any) -> dict[str, Any]:
        value = {"handle": watched.name, **fields}
        self._world.record("observer", "info", f, key=watched.handle.session_id, value=value, node=self.process.node_id)
        return value


class HostProgram(Server):
    """A server built on `SessionHost`, running in its node's process."""

    def __init__(self, world: World, process: Process, poll_everywhere: Callable[[], None]) -> None:
        super().__init__(world, process, process.name, process.loop, poll_everywhere)
        self._host = SessionHost(process.node, **self._options())
        process.on_event = self.poll

    @property
    def host(self) -> SessionHost:
        return self._host

    def serve(self, handle: SessionHandle) -> None:
        if self._watch(handle).is_live and self._world.plan.releases:
            self.process.gateway.begin(handle.session_id, handle.epoch)

    def _released(self, handle: SessionHandle) -> None:
        self.process.gateway.end(handle.session_id, handle.epoch)
