"""Queries the nodes for what the page shows, using the operator's certificate. It only reads."""

from __future__ import annotations

import asyncio
import heapq
import time
from collections import deque
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice
from typing import Any

from raftstore.client import Client
from raftstore.config import NodeConfig
from raftstore.config.tables import FLOATING
from raftstore.errors import InvalidArgument, RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.links import ask_until_settled
from raftstore.manage.remarks import remarks
from raftstore.manage.takeover import takeovers
from raftstore.manage.verdict import verdict
from raftstore.manage.views import GONE, Views, answers, best_of, is_sticky, lease_of, releases, rows
from raftstore.members import WITNESS
from raftstore.page import history
from raftstore.page.clients import ClientList, Selection
from raftstore.page.headline import summary, without_options
from raftstore.page.lanes import ENDED, EVENTS_MAX, STATES, Phase, SessionHistory, TrailCache, lane
from raftstore.page.leases import LEASE_CHANGES_MAX, LeaseHistory, LeaseState
from raftstore.page.origins import OriginSearch
from raftstore.page.search import Search
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.protocol.ops import is_id
from raftstore.protocol.prefixes import id_before
from raftstore.status import Status
from raftstore.types import Session, SessionState
from raftstore.wireguard.clients.entry import Host

FRESH_S = 1.0  # how long one answer serves all browsers
SHOWN_MS = 3_600_000
SHOWN_MIN_MS = 60_000  # the shortest axis, for a cluster with little history
EVENTS_WAIT_S = 5.0
LANES_MAX = 50  # This many sessions are drawn. The search finds the others.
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
        self._views: Views = {}
        self._trail = TrailCache()
        self._number = 0  # of the last event that was read
        self._leases = LeaseHistory()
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
        if self._clients is not None:
            await self._clients.close()

    def invalidate(self) -> None:
        """Make the next `state` query everything again, because something may have been changed."""
        self._fresh_until_s = 0.0
        if self._clients is not None:
            self._clients.invalidate()

    async def state(self, selection: Selection) -> dict[str, object]:
        """Everything that the page shows, except the details of one session."""
        async with self._turn:
            if time.monotonic() > self._fresh_until_s:
                await self._poll()
                self._fresh_until_s = time.monotonic() + self._fresh_s
        if self._clients is not None:
            await self._clients.refresh()
        find = ADDRESS if self._is_floating else selection.find  # All clients move with the virtual IP.
        await self._list(find)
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
            "is_floating": self._is_floating,
            "holder": next((name for name, status in answers(views).items() if "address" in status), None),
            "notes": [without_options(note) for note in remarks(views)],
            "nodes": [member for member in members if member["node"] not in witnesses],
            "witnesses": [member for member in members if member["node"] in witnesses],
            "past": self._past(find),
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

        async def ask(node: NodeConfig) -> dict[str, Any]:
            try:
                async with self._client(node) as client:
                    found = await client.explain(session_id)
            except InvalidArgument as problem:
                return {"node": node.id, "accepts": False, "why": f"This is not a valid id: {problem.problem}"}
            except RaftstoreError as problem:
                return {"node": node.id, "accepts": None, "why": getattr(problem, "detail", "") or str(problem)}
            why = found.get("detail") or found.get("reason") or ""
            return {"node": node.id, "accepts": found.get("reason") is None, "why": why, "session": found["session"]}

        witnesses = self._witnesses()
        replies = await asyncio.gather(*(ask(node) for node in self._cluster.nodes if node.id not in witnesses))
        known = [reply.pop("session") for reply in replies if reply.get("session")]
        events = self._trail.events_of(session_id)[-HISTORY_MAX:]
        is_client = self._clients is not None and session_id in self._clients
        return {
            "id": session_id,
            "label": self._label(session_id),
            "origin": await self._origins.about(session_id) if is_client else None,
            "session": max(known, key=lambda session: session["state_version"], default=None),
            "nodes": replies,
            "history": [[event["wall_ms"], history.describe(event)] for event in reversed(events)],
        }

    def _client(self, node: NodeConfig) -> Client:
        return self._cluster.client(node, EVENTS_WAIT_S)

    # ---- asking

    async def _poll(self) -> None:
        """Query all nodes, read the new audit events, and record who has a lease."""
        views = await ask_until_settled(self._cluster, self._views)
        best = best_of(views)
        now_ms = _now_ms()
        is_shared = not (is_sticky(best) if best else self._cluster.config.is_sticky)
        if best and is_shared:
            with suppress(RaftstoreError, TimeoutError):
                node = self._cluster.config.node(best["node"])
                async with asyncio.timeout(EVENTS_WAIT_S), self._client(node) as client:
                    await self._read(client, best["event_seq"])
        if is_shared:
            self._leases.look(views, now_ms, self._trail.events)
        if _has_quorum(best):
            self._sure_ms = now_ms
        elif self._views and not _has_quorum(best_of(self._views)):
            self._without_majority[-1][1] = now_ms
        else:
            self._without_majority.append([now_ms, now_ms])
        self._views = views

    async def _read(self, client: Client, last: int) -> None:
        """Read the events up to number `last`. Later ones would be newer than the status, and could contradict it."""
        if self._number < last - EVENTS_MAX:
            self._number = last - EVENTS_MAX
            self._trail.of_address.clear()  # A move may be among the skipped events.
        if self._number >= last:
            return
        async with aclosing(client.events(self._number, follow=False)) as events:  # type: ignore[type-var]
            async for event in events:
                self._number = event["number"]
                if "to_state" in event:  # A gap in the trail has no such field.
                    self._leases.read(event, self._trail.add(event))
                if event["number"] >= last:
                    break

    async def _list(self, find: str) -> None:
        """List waiting sessions, and those that `find` may match. Most sessions have had no recent event."""
        best = best_of(self._views)
        if best is None:
            return
        selections: list[dict[str, Any]] = [{"owner": find}]
        if find not in self._nodes():
            after = id_before(find) if is_id(find) else None
            awaited = [node for node in self._missing() if (lease := lease_of(best, node)) and lease["sessions"]]
            selections = [{"after": after}, *({"owner": node, "after": after} for node in sorted(awaited))]
        asked = list(answers(self._views)) if is_sticky(best) else [best["node"]]  # Sticky nodes see only their own.
        with suppress(RaftstoreError):
            found = []
            for name in asked:
                async with self._client(self._cluster.config.node(name)) as client:
                    for selection in selections:
                        found += await _living(client, selection)
            self._sessions = found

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

    def _past(self, find: str) -> dict[str, object]:
        now_ms = _now_ms()
        events = self._trail.events
        first_ms = min((each[0]["wall_ms"] for each in (events, self._trail.of_address) if each), default=now_ms)
        nodes = self._nodes()
        outages = [
            [place, stretch.begin_ms, stretch.end_ms]
            for place, node in enumerate(nodes)
            for stretch in self._leases.stretches(node, now_ms - SHOWN_MS, now_ms)
            if stretch.lease is LeaseState.LOST
        ]
        begin_ms = max(now_ms - SHOWN_MS, min(first_ms, now_ms - SHOWN_MIN_MS))
        sure_ms = now_ms if _has_quorum(best_of(self._views)) else self._sure_ms or 0
        missing = self._missing()
        stories = self._stories(find, begin_ms)
        lanes = [
            {"id": story.session_id, "label": self._label(story.session_id), "address": story.address}
            | {"waits": story.waits(missing), "owner": story.phases[-1].owner, "state": story.phases[-1].state}
            | lane(story, nodes, self._leases, sure_ms, now_ms)
            for story in heapq.nsmallest(LANES_MAX, stories, key=lambda story: story.rank(missing))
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
        }

    def _stories(self, find: str, begin_ms: int) -> list[SessionHistory]:
        """The sessions that match `find`, except those that had ended by `begin_ms`."""
        if self._is_floating:
            held = [(ADDRESS, Phase.of(session)) for session in self._sessions if session.session_id == ADDRESS]
            return self._trail.stories(held, of_address=True)
        is_node = find in self._nodes()
        search = Search(find)
        listed: list[tuple[str, Phase]] = []
        if self._clients is not None and find and not is_node:
            listed += islice(self._clients.phases(search), LISTED)
        listed += [(session.session_id, Phase.of(session)) for session in self._sessions]

        def matches(story: SessionHistory) -> bool:
            current = story.phases[-1]
            if current.state == ENDED and current.since_ms < begin_ms:
                return False
            if is_node:
                return current.owner == find
            if search.finds((story.session_id, story.address or ""), ()):
                return True
            return self._clients is not None and self._clients.matches(story.session_id, search)

        return list(filter(matches, self._trail.stories(listed)))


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
