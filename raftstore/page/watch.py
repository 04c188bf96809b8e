"""Queries the nodes for what the page shows, using the operator's certificate. It only reads."""

import asyncio
import heapq
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

from raftstore.client import Client
from raftstore.config.tables import FLOATING
from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.status.links import ask_until_settled
from raftstore.manage.status.remarks import remarks
from raftstore.manage.status.takeover import takeovers
from raftstore.manage.status.verdict import verdict
from raftstore.manage.views import GONE, Views, answers, best_of, knowing, lease_of, releases, rows
from raftstore.members import WITNESS
from raftstore.page import history
from raftstore.page.clients import ClientList, Selection
from raftstore.page.confirmation import LeaseCheck, lease_holders
from raftstore.page.details import ask_gateways
from raftstore.page.headline import summary, without_options
from raftstore.page.lanes import CREATION_EVENTS, ENDED, LANES_MAX, STATES, Phase, SessionHistory, lane
from raftstore.page.lapses import Lapses
from raftstore.page.leases import LEASE_CHANGES_MAX, LeaseState
from raftstore.page.origins import OriginSearch
from raftstore.page.scans import Matches, Scans
from raftstore.page.search import Search
from raftstore.page.trails import Trails
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.protocol.ops import is_id
from raftstore.protocol.prefixes import id_before
from raftstore.status import Status
from raftstore.system.shell import shell_command
from raftstore.types import Session, SessionState
from raftstore.wireguard.clients.entry import Host

FRESH_S = 1.0  # how long one answer serves all browsers
SHOWN_MS = 3_600_000
SHOWN_MIN_MS = 60_000  # the shortest axis, for a cluster with little history
LIST_WAIT_S = 5.0
LISTED = 200  # sessions in one page of a node's list
HISTORY_MAX = 200  # the most recent events of one session
LIVING_STATES = (SessionState.ATTACHED, SessionState.RECOVERING, SessionState.FROZEN)


class ClusterWatch:
    """What the page knows about the cluster. It queries the nodes only when a browser asks."""

    def __init__(self, cluster: Cluster, fresh_s: float = FRESH_S, login: Host | None = None) -> None:
        self._cluster = cluster
        self._fresh_s = fresh_s
        self._turn = asyncio.Lock()
        self._fresh_until_s = 0.0
        self._polled_s = 0.0  # when the last poll began
        self._outdated_s = 0.0  # Only a poll that begins after this shows the last change.
        self._views: Views = {}
        self._trails = Trails(cluster)
        self._trail = self._trails.cache
        self._leases = self._trails.leases
        self._lapses = Lapses(cluster)
        self._scans = Scans(cluster)
        self.lease_check = LeaseCheck(cluster)
        self._clients = None if cluster.config.wireguard is None else ClientList(cluster, login)
        self._origins = OriginSearch(cluster)
        self._is_floating = cluster.config.wireguard is not None and cluster.config.wireguard.mode == FLOATING
        self._sessions: list[Session] = []  # as the nodes last listed them
        self._sure_ms: int | None = None  # when a node with a majority last answered
        self._without_majority: deque[list[int]] = deque(
            maxlen=LEASE_CHANGES_MAX
        )  # when each outage was first and last seen

    async def close(self) -> None:
        """Stop any background work."""
        await self._origins.close()
        await self._scans.clear()
        await self.lease_check.close()
        if self._clients is not None:
            await self._clients.close()

    def invalidate(self) -> None:
        """Make the next `state` query everything again, because something may have been changed."""
        self._outdated_s = time.monotonic()
        if self._clients is not None:
            self._clients.invalidate()

    async def state(self, selection: Selection) -> dict[str, object]:
        """Everything that the page shows, except the details of one session."""
        async with self._turn:
            if time.monotonic() > self._fresh_until_s or self._polled_s <= self._outdated_s:
                self._polled_s = time.monotonic()
                await self._poll()
                self._fresh_until_s = time.monotonic() + self._fresh_s
        if self._clients is not None:
            await self._clients.refresh()
        find = ADDRESS if self._is_floating else selection.find  # All clients move with the virtual IP.
        past = await self._past(find)
        views = self._views
        worst = verdict(views, self._cluster.config)
        witnesses = self._witnesses()
        gateways = {name: takeover._asdict() for name, takeover in takeovers(views).items()}
        release_of = releases(views)
        members = [
            row._asdict() | {"takeover": gateways.get(row.node), "release": release_of.get(row.node)}
            for row in rows(views)
        ]
        return {
            "cluster": self._cluster.config.cluster,
            "now_ms": _now_ms(),
            "is_sure": _has_quorum(best_of(views)),
            "sure_ms": self._sure_ms,
            "exit_code": worst.condition.value,
            "sentence": without_options(worst.sentence),
            **summary(views, self._cluster.config)._asdict(),
            "command": worst.command,
            "lease_holders": lease_holders(views),
            "is_floating": self._is_floating,
            "holder": next((name for name, status in answers(views).items() if "address" in status), None),
            "notes": [without_options(note) for note in remarks(views)],
            "nodes": [member for member in members if member["node"] not in witnesses],
            "witnesses": [member for member in members if member["node"] in witnesses],
            "past": past,
            "clients": self.clients(selection),
        }

    def clients(self, selection: Selection) -> dict[str, object] | None:
        """The table of WireGuard clients. It needs no node, so searching and sorting are quick in an outage too."""
        if self._clients is None:
            return None
        missing = self._missing() if _has_quorum(best_of(self._views)) else self._nodes()
        return self._clients.table(selection, self._nodes(), missing, self._trail)

    async def session(self, session_id: str) -> dict[str, object]:
        """Who added the client of a session, where it can reattach, and what has happened to the session."""
        witnesses = self._witnesses()
        gateways = [node.id for node in self._cluster.nodes if node.id not in witnesses]
        replies = await ask_gateways(self._cluster, gateways, session_id)
        is_client = self._clients is not None and session_id in self._clients
        return {
            "id": session_id,
            "label": self._label(session_id),
            "origin": await self._origins.about(session_id) if is_client else None,
            "allow": () if self._clients is None else self._clients.access_list(session_id),
            **replies,
            **self._history(session_id, exists=replies["session"] is not None),
        }

    def _history(self, session_id: str, *, exists: bool) -> dict[str, object]:
        """The recent events of a session, newest first, and whether others may be missing."""
        events = self._trail.events_of(session_id)
        is_whole = self._trail.is_whole(of_address=session_id == ADDRESS)
        lacks_creation = exists and not any(event["event"] in CREATION_EVENTS for event in events)
        lines = list(history.describe(events, session_id, is_whole=is_whole))
        return {
            "history": lines[::-1][:HISTORY_MAX],
            "lacks_older": not is_whole or lacks_creation or len(lines) > HISTORY_MAX,
            "lacks_newer": not self._trails.is_current,
            "history_command": shell_command("raftstore audit tail --session", session_id),
        }

    # ---- asking

    async def _poll(self) -> None:
        """Query all nodes, read the new audit events, and record who has a lease."""
        views = await ask_until_settled(self._cluster, self._views)
        best = best_of(views)
        now_ms = _now_ms()
        if await self._trails.follow(views):
            await self._start_over()
        self._leases.look(views, now_ms, self._trail.events)
        if _has_quorum(best):
            self._sure_ms = now_ms
        elif self._views and not _has_quorum(best_of(self._views)):
            self._without_majority[-1][1] = now_ms
        else:
            self._without_majority.append([now_ms, now_ms])
        self._views = views

    async def _start_over(self) -> None:
        """Forget the sessions and clients of a cluster that a restore has replaced."""
        self._sessions = []
        self._lapses = Lapses(self._cluster)
        origins, self._origins = self._origins, OriginSearch(self._cluster)
        await origins.close()
        await self._scans.clear()
        if self._clients is not None:
            self._clients.invalidate()

    async def _list(self, find: str) -> list[Session]:
        """List waiting sessions, and the first ones whose id or owner matches. Most have had no recent event."""
        best = best_of(self._views)
        if best is None:
            return self._sessions
        selections: list[dict[str, Any]] = [{"owner": find}]
        if find not in self._nodes():
            after = id_before(find) if is_id(find) else None
            awaited = [node for node in self._missing() if (lease := lease_of(best, node)) and lease["sessions"]]
            selections = [{"after": after}, *({"owner": node, "after": after} for node in sorted(awaited))]
        with suppress(RaftstoreError):
            found = []
            for status in knowing(self._views):
                async with self._cluster.client(self._cluster.config.node(status["node"]), LIST_WAIT_S) as client:
                    for selection in selections:
                        found += await _living(client, selection)
            self._sessions = found
        return self._sessions

    async def _search(self, find: str) -> Matches:
        if self._is_floating or not find:
            return Matches()
        return await self._scans.find(find, [status["node"] for status in knowing(self._views)])

    # ---- presenting

    def _witnesses(self) -> set[str]:
        """The nodes that only vote. For a node that does not answer, cluster.conf decides."""
        answered = answers(self._views)
        by_file = {node.id for node in self._cluster.config.nodes if node.role == WITNESS}
        return (by_file - answered.keys()) | {name for name, status in answered.items() if status["is_witness"]}

    def _nodes(self) -> list[str]:
        """The members that can own sessions, followed by the removed nodes."""
        witnesses = self._witnesses()
        return [node for node in dict.fromkeys([*self._views, *self._leases.nodes()]) if node not in witnesses]

    def _missing(self) -> set[str]:
        """The nodes whose sessions wait. The verdict counts a node that is gone even while its lease still runs."""
        return self._leases.lost() | {row.node for row in rows(self._views) if row.state == GONE}

    def _label(self, session_id: str) -> str | None:
        return None if self._clients is None else self._clients.label(session_id)

    async def _past(self, find: str) -> dict[str, object]:
        listed, matches = await asyncio.gather(self._list(find), self._search(find))
        now_ms = _now_ms()
        nodes = self._nodes()
        outages = [
            [place, stretch.begin_ms, stretch.end_ms]
            for place, node in enumerate(nodes)
            for stretch in self._leases.stretches(node, now_ms - SHOWN_MS, now_ms)
            if stretch.lease is LeaseState.LOST
        ]
        begin_ms = self._begin_ms(now_ms)
        sure_ms = now_ms if _has_quorum(best_of(self._views)) else self._sure_ms or 0
        missing = self._missing()
        search = Search(find)
        stories = self._stories(find, [*matches.sessions, *listed], begin_ms)
        drawn = heapq.nsmallest(  # A gateway's sessions could bury its namesake.
            LANES_MAX, stories, key=lambda story: (not self._is_found(story, search), story.rank(missing))
        )
        await self._lapses.look(drawn, self._views, now_ms)
        lanes = [
            {"id": story.session_id, "label": self._label(story.session_id), "address": story.address}
            | {"waits": story.waits(missing), "owner": story.phases[-1].owner, "state": story.phases[-1].state}
            | lane(story, nodes, self._leases, sure_ms, now_ms, self._lapses.of(story.session_id))
            for story in drawn
        ]
        return {
            "begin_ms": begin_ms,
            "end_ms": now_ms,
            "nodes": nodes,
            "states": STATES,
            "outages": outages,
            "without_majority": [span for span in self._without_majority if span[1] >= begin_ms],
            "lanes": lanes,
            "has_more": len(stories) > LANES_MAX,
            "search": matches.progress,
        }

    def _begin_ms(self, now_ms: int) -> int:
        """When the lanes begin. They never reach into a time whose events are missing, as if nothing had moved."""
        trail = self._trail
        first_ms = min((event["wall_ms"] for event in (*trail.events, *trail.of_address)), default=now_ms)
        known_ms = max(trail.restored_ms, 0 if trail.is_whole(of_address=self._is_floating) else first_ms)
        return max(now_ms - SHOWN_MS, min(first_ms, now_ms - SHOWN_MIN_MS), min(known_ms, now_ms - 1))

    def _stories(self, find: str, sessions: Sequence[Session], begin_ms: int) -> list[SessionHistory]:
        """The sessions that match `find`, except those that had ended by `begin_ms`."""
        if self._is_floating:
            held = [(ADDRESS, Phase.of(session)) for session in sessions if session.session_id == ADDRESS]
            return self._trail.stories(held, of_address=True)
        search = Search(find)
        listed: list[tuple[str, Phase]] = []
        if self._clients is not None and find:
            listed += islice(self._clients.phases(search), LISTED)
        listed += [(session.session_id, Phase.of(session)) for session in sessions]

        def matches(story: SessionHistory) -> bool:
            current = story.phases[-1]
            if current.state == ENDED and current.since_ms < begin_ms:
                return False
            return current.owner == find or self._is_found(story, search)

        return list(filter(matches, self._trail.stories(listed)))

    def _is_found(self, story: SessionHistory, search: Search) -> bool:
        if search.finds_session(story.session_id, story.address):
            return True
        return self._clients is not None and self._clients.matches(story.session_id, search)


async def _living(client: Client, selection: dict[str, Any]) -> list[Session]:
    """Return the first live sessions in this selection. If there are enough, return more than there are lanes."""
    list_sessions = partial(client.list_sessions, limit=LISTED, consistency="local", **selection)  # for an outage
    page = await list_sessions()
    living = [session for session in page if session.state is not SessionState.TERMINATED]
    if len(page) < LISTED or len(living) > LANES_MAX:
        return living
    living = []  # Ended sessions have filled the page.
    for state in LIVING_STATES:
        living += await list_sessions(state=state)
    return living


def _has_quorum(status: Status | None) -> bool:
    return status is not None and status["quorum"]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
