"""Runs the repairs of clients: one at a time for each client, and so that the event loop goes on turning.

A takeover or an import concerns thousands of clients at once. The node may share the loop with the gateway. If all
their repairs began in one turn, it would miss its heartbeats and the renewals of its lease meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from itertools import islice
from typing import Any

REPAIRS_PER_TURN = 25  # how many repairs begin in one turn of the event loop. The others begin in the next ones.


class Repairs:
    """The repairs of one gateway. `repair` gets the id of a client's session, and raises nothing."""

    def __init__(self, repair: Callable[[str], Coroutine[Any, Any, bool]]) -> None:
        self._repair = repair
        self.running: dict[str, asyncio.Task[bool]] = {}
        self._again: set[str] = set()  # clients that need another repair after the one that is under way
        self._waiting: dict[str, None] = {}
        self._begun = 0  # in this turn

    def ask(self, session_id: str) -> None:
        """Repair this client soon. If that is under way, do it once more after that."""
        if session_id in self.running:
            self._again.add(session_id)
        elif self._begun < REPAIRS_PER_TURN:
            self._begin(session_id)
        else:
            self._waiting[session_id] = None

    def _begin(self, session_id: str) -> None:
        loop = asyncio.get_running_loop()
        if not self._begun:
            loop.call_soon(self._next_turn)
        self._begun += 1
        self._waiting.pop(session_id, None)
        task = self.running[session_id] = loop.create_task(self._repair(session_id))
        task.add_done_callback(lambda _: self._note_end(session_id))

    def _next_turn(self) -> None:
        self._begun = 0
        for session_id in list(islice(self._waiting, REPAIRS_PER_TURN)):
            self._begin(session_id)

    def _note_end(self, session_id: str) -> None:
        del self.running[session_id]
        if session_id in self._again:
            self._again.remove(session_id)
            self.ask(session_id)
