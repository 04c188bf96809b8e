"""Makes calls that the `Gateway` API allows but that the library makes only after rare failures.

Every other `carry` is repeated immediately. `release` is called for a client that was never here, and for one that has
left. All these calls hold the session's lock, like the library's own calls, so they never overlap.

An extra `release` could clean up what a bug left in the data path, and so hide the bug. Each process therefore makes at
most two, and only for clients that cannot have been left behind here.
"""

import asyncio
from collections.abc import Awaitable, Callable

from jepsen_like.check.journal import JournalWriter, now_ns
from jepsen_like.check.user_code import explain
from raftstore import Gateway, Session
from raftstore.gateway.api import engine_of

EXTRA_TRIES = 5  # This many consecutive failures are not a coincidence.
TRY_PAUSE_S = 0.02
POLL_S = 0.1
LEFT_NS = 10**9  # By then the check has seen whether a released client lingers.

Call = Callable[[], Awaitable[object]]


class ExtraCalls:
    """The extra calls of one process. `endpoints` queries the data path, and raises if it is broken."""

    def __init__(self, gateway: Gateway, journal: JournalWriter, endpoints: Call) -> None:
        self._gateway = gateway
        self._journal = journal
        self._endpoints = endpoints
        self._carries = 0
        self._ever_carried: set[str] = set()
        self._released_ns: dict[str, int] = {}  # the clients that were released, and not carried since
        self._has_worked: set[str] = set()  # the methods for which an extra call has succeeded

    def note_carry(self, client: str) -> None:
        """Record that the library is calling `carry`."""
        self._ever_carried.add(client)
        self._released_ns.pop(client, None)

    def note_release(self, client: str) -> None:
        """Record that the library's `release` call returned."""
        self._released_ns[client] = now_ns()

    async def repeat_carry(self, session: Session, carry: Call) -> None:
        """Repeat a `carry` that has just returned, if it is its turn. The caller holds the session's lock."""
        self._carries += 1
        if self._carries % 2 == 0 or not self._gateway.node.owns(session.session_id, session.epoch):
            return
        if problem := await self._retry("carry", session.session_id, carry):
            raise problem  # The client may be half installed, so the library removes it.

    async def release_absent(self, release: Callable[[str], Awaitable[None]], *, is_first_process: bool) -> None:
        """Release a client that has left, and one that was never here. Only a node's first process does the latter."""
        kinds = [self._never_here, self._long_gone] if is_first_process else [self._long_gone]
        while kinds:
            await asyncio.sleep(POLL_S)
            for absent in list(kinds):
                if found := absent():
                    kinds.remove(absent)
                    await self._release(found[0], release)

    def _never_here(self) -> list[str]:
        return [
            client for client in self._gateway.clients if client not in self._ever_carried and self._is_idle(client)
        ]

    def _long_gone(self) -> list[str]:
        before_ns = now_ns() - LEFT_NS
        return [client for client, at_ns in self._released_ns.items() if at_ns < before_ns and self._is_idle(client)]

    def _is_idle(self, client: str) -> bool:
        """Return whether the client is not in the data path, and its lock is free."""
        engine = engine_of(self._gateway)
        return client not in engine.installed.clients and not engine.sessions.is_lock_in_use(client)

    async def _release(self, client: str, release: Callable[[str], Awaitable[None]]) -> None:
        async with engine_of(self._gateway).sessions.lock(client):
            await self._retry("release", client, lambda: release(client))

    async def _retry(self, method: str, client: str, call: Call) -> Exception | None:
        """Retry a call until it succeeds. Returns the last error if it never does.

        A data path may fail temporarily, so the method is blamed only if `endpoints` answers after each failure, and no
        such call has ever succeeded.
        """
        problem = None
        for _ in range(EXTRA_TRIES):
            try:
                await call()
            except Exception as found:
                problem = found
            else:
                self._has_worked.add(method)
                return None
            if not await self._data_path_answers():
                return problem
            await asyncio.sleep(TRY_PAUSE_S)
        if problem is not None and method not in self._has_worked:
            self._journal.note("refused", what=method, client=client, text=explain(problem))
        return problem

    async def _data_path_answers(self) -> bool:
        try:
            await self._endpoints()
        except Exception:  # already journaled
            return False
        return True
