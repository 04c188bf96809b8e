"""Finds out which of the drawn sessions nobody serves, although their owners have leases. No event shows that."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.views import Views, current_answers
from raftstore.page.lanes import ATTACHED, Lapse, SessionHistory

LAPSES_KEPT_MAX = 1_000


class Lapses:
    """The last period in which each session was seen to be unserved."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lapses: dict[str, Lapse] = {}

    def of(self, session_id: str) -> Lapse | None:
        """Return the session's last lapse, if it has had one."""
        return self._lapses.get(session_id)

    async def look(self, stories: Iterable[SessionHistory], views: Views, now_ms: int) -> None:
        """Ask the owners of these sessions. An owner whose status counts no unserved session is not asked."""
        suspects = {name for name, status in current_answers(views).items() if status["sessions_unserved"]}
        asked: dict[str, list[str]] = {}
        for story in stories:
            phase = story.phases[-1]
            if phase.state == ATTACHED and phase.owner in suspects:
                asked.setdefault(phase.owner, []).append(story.session_id)
            else:
                self._note(story.session_id, now_ms, is_unserved=False)
        await asyncio.gather(*(self._ask(owner, session_ids, now_ms) for owner, session_ids in asked.items()))

    async def _ask(self, owner: str, session_ids: Iterable[str], now_ms: int) -> None:
        with suppress(RaftstoreError, TimeoutError):
            node = self._cluster.config.node(owner)
            async with asyncio.timeout(self._cluster.probe_timeout_s), self._cluster.client(node) as client:
                for session_id in session_ids:
                    self._note(session_id, now_ms, is_unserved=bool((await client.explain(session_id)).get("unserved")))

    def _note(self, session_id: str, now_ms: int, *, is_unserved: bool) -> None:
        last = self._lapses.get(session_id)
        if last is not None and last.is_open:
            self._lapses[session_id] = (
                Lapse(last.begin_ms, now_ms, True) if is_unserved else last._replace(is_open=False)
            )
        elif is_unserved:
            self._lapses[session_id] = Lapse(now_ms, now_ms, True)
            if len(self._lapses) > LAPSES_KEPT_MAX:
                del self._lapses[next(iter(self._lapses))]
