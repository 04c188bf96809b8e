"""The writes of a server's handles. `checkers/handle_values.py`, `handle_writes.py` and `rebinds.py` judge them.

A plain server makes one call and waits for it. A varied one behaves like a packet loop, which cannot wait for a commit:
it starts several saves as tasks, cancels some, and gives others little time. It also repeats a logout that failed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.program import Server
from jepsen_like.sim.hosts.rebind_traffic import rebound
from raftstore import OutcomeUnknown, RaftstoreError, Reason, SessionHandle
from raftstore.ownership.transitions import standing

SAVES = (1, 2, 3, 5)  # in one burst
APART_S = (0, 0, 0.002, 0.02, 0.06)  # between two saves of a burst
TIMEOUTS_MS = (None, None, None, 1, 5, 60)
CANCELLED = 0.2  # the share of saves and rebinds that their caller abandons
CANCEL_MEAN_S = 0.01
HURRIED = 0.1  # the share of rebinds and of a stream's saves that draw a timeout. With more, few would queue up.
REBIND_AFTER_END = 0.1  # the share of rebinds that are repeated once their handle has ended
LOGOUT_TRIES = 3
LOGOUT_AGAIN_S = (0, 0.05, 1.0)


class HandleWriter:
    """Writes through one handle, on its server's event loop."""

    def __init__(self, world: World, server: Server, handle: SessionHandle, rng: Random) -> None:
        assert world.plan.host is not None
        self._world = world
        self._server = server
        self._handle = handle
        self._rng = rng
        self._is_varied = world.plan.host.is_varied

    async def save(self) -> None:
        """Save one value, or a burst of them."""
        if not self._is_varied:
            await self._save(None)
            return
        saves = []
        for _ in range(self._rng.choice(SAVES)):
            saves.append(self._start_save(self._rng.choice(TIMEOUTS_MS)))
            await asyncio.sleep(self._rng.choice(APART_S))
        for save in saves:
            with suppress(asyncio.CancelledError):
                await save

    async def save_once(self) -> None:
        """Make one save of a steady stream."""
        with suppress(asyncio.CancelledError):
            await self._start_save(self._rare_timeout_ms())

    def _rare_timeout_ms(self) -> int | None:
        return self._rng.choice(TIMEOUTS_MS) if self._rng.random() < HURRIED else None

    def _start_save(self, timeout_ms: int | None) -> asyncio.Task[None]:
        return self._start(self._try_save(timeout_ms))

    def _start(self, write: Coroutine[object, None, None]) -> asyncio.Task[None]:
        loop, rng = asyncio.get_running_loop(), self._rng
        task = loop.create_task(write)
        if rng.random() < CANCELLED:
            loop.call_later(rng.expovariate(1 / CANCEL_MEAN_S), task.cancel)
        return task

    async def _try_save(self, timeout_ms: int | None) -> None:
        if self._handle:  # Otherwise the value could follow the one that `on_release` returns.
            with suppress(RaftstoreError):
                await self._save(timeout_ms)

    async def _save(self, timeout_ms: int | None) -> None:
        value = f"saved-{self._rng.getrandbits(48):x}"
        await self._recorded("save", partial(self._handle.save, value.encode(), timeout_ms=timeout_ms), value=value)

    async def rebind(self) -> None:
        """Record a new address, whether or not the handle is live."""
        with suppress(asyncio.CancelledError):
            await self._start(self._rebind(self._rare_timeout_ms()))
        if self._rng.random() < REBIND_AFTER_END:
            await self._handle.wait_ended()
            await self._rebind(None)

    async def _rebind(self, timeout_ms: int | None) -> None:
        handle, binding = self._handle, rebound(self._handle.binding, self._rng)
        call = partial(handle.rebind, binding, timeout_ms=timeout_ms)
        with suppress(RaftstoreError):
            entry = await self._recorded("rebind", call, binding=binding.transport_id, was_live=bool(handle))
            entry["shows"] = handle.binding.transport_id

    async def logout(self) -> None:
        """End the session."""
        for _ in range(LOGOUT_TRIES - 1 if self._is_varied else 0):
            try:
                await self._recorded("logout", partial(self._handle.logout, timeout_ms=self._rng.choice(TIMEOUTS_MS)))
            except RaftstoreError as problem:
                if reason_of(problem) == Reason.SESSION_TERMINATED:
                    raise
                await asyncio.sleep(self._rng.choice(LOGOUT_AGAIN_S))
                self._world.reached["logout repeated"] += 1
            else:
                return
        await self._recorded("logout", self._handle.logout)

    async def _recorded(self, kind: str, call: Callable[[], Awaitable[None]], **asked: object) -> dict[str, Any]:
        fields = {"value": None, **asked, "outcome": "info", "reason": None, "until": None}
        entry = self._server.record(f"host_{kind}", self._handle, **fields)
        try:
            await call()
        except RaftstoreError as problem:
            entry |= {"outcome": outcome_of(problem), "reason": reason_of(problem)}
            if entry["reason"] == Reason.SESSION_TERMINATED:
                entry["has_expired"] = self._has_expired()
            raise
        else:
            entry["outcome"] = "ok"
            return entry
        finally:
            entry["until"] = self._world.scheduler.now
            self._world.reached[f"{kind} {entry['reason'] or entry['outcome']}"] += 1

    def _has_expired(self) -> bool:
        """Whether the session's time is over at its node, whether or not the sweep has ended it."""
        core = self._server.process.core
        record = None if core is None else core.replica.machine.sessions.get(self._handle.session_id)
        return record is not None and standing(core.replica.machine, record, core.cluster_clock.now_ms()) is not None


def outcome_of(problem: Exception) -> str:
    """Return how a history names the outcome of a call that raised this."""
    return "info" if isinstance(problem, OutcomeUnknown | TimeoutError) else "fail"


def reason_of(problem: Exception) -> str:
    """Return the error's reason, or else its type."""
    return str(getattr(problem, "reason", None) or type(problem).__name__)
