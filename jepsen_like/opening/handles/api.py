"""The low-level calls of a scene, and the cluster's own clock.

The cluster's timers run on that clock, and each entry of the log has a time. So a scene can judge them exactly, however
slow the machine is.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from jepsen_like.opening.handles.script import Script
from jepsen_like.opening.handles.stage import CANARY_TTL_MS
from jepsen_like.rules.rule import Rule
from raftstore import RaftstoreError, Reason, Rejected, Session

ROUNDS_MAX = 60  # of `eventually`. The cluster's timers run many times in them, because each has a commit and a pause.
ROUND_PAUSE_S = 0.15
SHORTLY_MS = 500


class Api:
    """The API of one node. A call that fails raises a RaftstoreError, so the take has missed."""

    def __init__(self, script: Script, node: str) -> None:
        self.node = node
        self._script = script

    async def call(self, op: str, session_id: str, **arguments: Any) -> Session:
        """Call a method of `raftstore.client.Client`, and record it as a step."""
        began_s = time.monotonic()
        text = " ".join([op, f"at {self.node}", *(f"{name}={value}" for name, value in arguments.items())])
        try:
            async with self._script.stage.nodes.client(self.node) as client:
                session: Session = await getattr(client, op)(session_id, **arguments)
        except RaftstoreError as problem:
            self._script.take.step(f"{text}: {problem}", session_id, began_s)
            raise
        answer = f"{session.state} at {session.owner}, version {session.state_version}, reason {session.reason}"
        self._script.take.step(f"{text}: {answer}", session_id, began_s)
        return session

    async def create(self, **arguments: Any) -> Session:
        """Create a session that outlasts the scene."""
        return await self.call("create", self._script.stage.new_id(), **{"ttl_ms": CANARY_TTL_MS, **arguments})

    async def change(self, op: str, before: Session, **arguments: Any) -> Session:
        """Change a session that is expected to be as `before`."""
        return await self.call(op, before.session_id, expected_version=before.state_version, **arguments)

    async def find(self, session_id: str) -> Session | None:
        """Return the session, even if it has ended, or None if the cluster does not know it."""
        try:
            return await self.call("get", session_id)
        except Rejected as refusal:
            if refusal.reason is not Reason.SESSION_NOT_FOUND:
                raise
            return None

    async def now_ms(self) -> int:
        """Commit an entry, and return its time. All later entries have this time or a later one."""
        async with self._script.stage.nodes.client(self.node) as client:
            return (await client.create(self._script.stage.new_id(), ttl_ms=1)).created_at_ms

    async def wait_until(self, due_ms: int) -> None:
        """Return when an entry with this time or a later one has been committed."""
        while (left_ms := due_ms - await self.now_ms()) > 0:  # noqa: ASYNC110 - The take has a time limit.
            await asyncio.sleep(left_ms / 1_000)

    async def eventually(self, holds: Callable[[], Awaitable[bool]]) -> bool:
        """Return whether the cluster brings something about. This counts commits, so a slow machine gets more time."""
        for _ in range(ROUNDS_MAX):
            if await holds():
                return True
            await self.now_ms()
            await asyncio.sleep(ROUND_PAUSE_S)
        return False

    async def becomes(self, rule: Rule, session_id: str, holds: Callable[[Session], bool], otherwise: str) -> Session:
        """Expect that the cluster brings a session into some state, and return it in that state."""
        seen = []

        async def has_become() -> bool:
            seen.append(await self.call("get", session_id))
            return holds(seen[-1])

        await self._script.expect(rule, await self.eventually(has_become), otherwise, session_id)
        return seen[-1]

    async def expect_timer(self, rule: Rule, about: str, due_ms: int | None, lasts_ms: int, since_ms: int) -> int:
        """Expect that a timer which has begun between `since_ms` and now is due after `lasts_ms`. Returns `due_ms`.

        A lapse may have started it earlier, because a node detaches a session whose handle has lapsed.
        """
        earliest_ms, latest_ms = since_ms + lasts_ms, await self.now_ms() + lasts_ms
        problem = f"a timer of {lasts_ms} ms is due at {due_ms}, and not between {earliest_ms} and {latest_ms}"
        await self._script.expect(rule, due_ms is not None and earliest_ms <= due_ms <= latest_ms, problem, about)
        assert due_ms is not None
        return due_ms

    async def expect_not_early(self, rule: Rule, before: Session, due_ms: int) -> None:
        """Expect that a session is still in the state of `before` shortly before its timer is due."""
        await self.wait_until(due_ms - SHORTLY_MS)
        found = await self.find(before.session_id)
        if (early_ms := due_ms - await self.now_ms()) > 0:
            is_waiting = found is not None and found.state is before.state
            problem = f"it was not {before.state} any more, at least {early_ms} ms too early"
            await self._script.expect(rule, is_waiting, problem, before.session_id)
