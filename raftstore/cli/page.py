"""`raftstore page` shows the cluster in a browser on this machine.

The browser talks only to this command, on the loopback address. The command asks the nodes with the operator's own
certificate, and only reads. Whoever has the address with its token can look for as long as the command runs.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import secrets
import socket
import tempfile
import threading
import time
import webbrowser
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import click
from aiohttp import web

from raftstore.cli.target import Target, api_command
from raftstore.client import Client
from raftstore.config import NodeConfig
from raftstore.errors import InvalidArgument, RaftstoreError
from raftstore.manage.remarks import remarks
from raftstore.manage.verdict import verdict
from raftstore.manage.views import GONE, SERVES, Views, answers, best_of, is_sticky, rows
from raftstore.page import history
from raftstore.page import page as page_text
from raftstore.status import Status
from raftstore.types import Session, SessionState

FRESH_S = 1.0  # an answer that is younger serves all browsers that ask
SHOWN_MS = 3_600_000
SHOWN_MIN_MS = 60_000  # a young cluster has a short past, and the axis begins with it
EVENTS_MAX = 10_000  # the newest audit events that this command keeps
EVENTS_WAIT_S = 5.0
LANES_MAX = 50
LISTED = 200  # sessions in one page of a node's list
HISTORY_MAX = 200  # events of one session, the newest
HOSTS = ("127.0.0.1", "localhost")
HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
POLICY = (
    "default-src 'none'; script-src 'nonce-{0}'; style-src 'nonce-{0}'; connect-src 'self'; img-src data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)


@click.command()
@click.option("--port", type=click.IntRange(0, 65535), default=0, show_default="a free one", help="Listen here.")
@api_command
def page(target: Target, port: int) -> None:
    """Show the cluster in your browser: who owns what, what has moved, and what is wrong.

    The page is served on this machine only, until you press Ctrl-C. Keep its address to yourself, because it has a
    token in place of a password. The page can change nothing.

    To look at a cluster from elsewhere, let ssh forward the port, and open the address that the command prints:

    \b
      ssh -t -L 8088:127.0.0.1:8088 gw1.example raftstore page --port 8088
    """
    for node in target.nodes:
        target.client(node)  # If a file is missing, this says so here and not in the browser.
    token = secrets.token_urlsafe(24)
    with socket.create_server((HOSTS[0], port)) as server, tempfile.NamedTemporaryFile("w", suffix=".html") as way:
        address = f"http://{HOSTS[0]}:{server.getsockname()[1]}/{token}/"
        click.echo(f"{address}\nPress Ctrl-C to end this.")
        if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
            # Everybody on this machine can read the arguments of a browser, and only this user can read the file.
            way.write(f'<meta http-equiv="refresh" content="0; url={address}">')
            way.flush()
            threading.Thread(target=webbrowser.open, args=(Path(way.name).as_uri(),), daemon=True).start()
        web.run_app(application(Watch(target), token), sock=server, print=None, access_log=None)


def application(watch: Watch, token: str) -> web.Application:
    """The page and its two questions. Every path begins with the token."""

    @web.middleware
    async def guard(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        # A foreign page could point a host name of its own at the loopback address.
        given = f"{request.path}/".split("/")[1].encode()
        if request.url.host not in HOSTS or not hmac.compare_digest(given, token.encode()):
            return web.Response(status=404, text="The address is not complete. `raftstore page` prints it.\n")
        try:
            response = await handler(request)
        except RaftstoreError as problem:  # for example a node of another release
            response = web.json_response({"problem": str(problem)})
        response.headers.update(HEADERS)
        return response

    async def show(_request: web.Request) -> web.Response:
        nonce = secrets.token_urlsafe(16)
        headers = {"Content-Security-Policy": POLICY.format(nonce)}
        return web.Response(text=page_text(nonce), content_type="text/html", headers=headers)

    async def state(request: web.Request) -> web.Response:
        return web.json_response(await watch.state(request.query.get("find", "")))

    async def session(request: web.Request) -> web.Response:
        return web.json_response(await watch.session(request.query.get("id", "")))

    app = web.Application(middlewares=[guard])
    app.add_routes([web.get("/{token}/", show), web.get("/{token}/state", state), web.get("/{token}/session", session)])
    return app


class Watch:
    """What this command knows about the cluster. It asks the nodes only when a browser asks."""

    def __init__(self, target: Target, fresh_s: float = FRESH_S) -> None:
        self._target = target
        self._fresh_s = fresh_s
        self._turn = asyncio.Lock()
        self._fresh_until_s = 0.0
        self._views: Views = {}
        self._events: deque[dict[str, Any]] = deque(maxlen=EVENTS_MAX)
        self._number: int | None = None  # of the last event that was read
        self._sessions: list[Session] = []  # as a node has listed them last
        self._seen: list[history.Span] = []  # losses that this command has noticed itself; "" means the majority
        self._sure_ms: int | None = None  # when a node with a majority has answered last

    async def state(self, find: str) -> dict[str, object]:
        """All that the page shows, except for the details of one session. `find` is a gateway or a part of an id."""
        async with self._turn:
            if time.monotonic() > self._fresh_until_s:
                await self._look()
                self._fresh_until_s = time.monotonic() + self._fresh_s
        views = self._views
        best = best_of(views)
        worst = verdict(views)
        return {
            "cluster": self._target.config.cluster,
            "now_ms": _now_ms(),
            "is_sure": _has_quorum(best),
            "sure_ms": self._sure_ms,
            "exit_code": worst.condition.value,
            "sentence": worst.sentence,
            "command": worst.command,
            "notes": remarks(views),
            "nodes": [row._asdict() for row in rows(views)],
            "past": await self._past(find, best),
        }

    async def session(self, session_id: str) -> dict[str, object]:
        """Where the client of a session can reattach, and what has happened to the session."""

        async def ask(node: NodeConfig) -> dict[str, Any]:
            try:
                async with self._client(node) as client:
                    found = await client.explain(session_id)
            except InvalidArgument as problem:
                return {"node": node.id, "accepts": False, "why": f"This is no id: {problem.problem}"}
            except RaftstoreError as problem:
                return {"node": node.id, "accepts": None, "why": getattr(problem, "detail", "") or str(problem)}
            why = found.get("detail") or found.get("reason") or ""
            return {"node": node.id, "accepts": found.get("reason") is None, "why": why, "session": found["session"]}

        replies = await asyncio.gather(*map(ask, self._target.nodes))
        known = [reply.pop("session") for reply in replies if reply.get("session")]
        events = [event for event in self._events if event["session_id"] == session_id][-HISTORY_MAX:]
        return {
            "id": session_id,
            "session": max(known, key=lambda session: session["state_version"], default=None),
            "nodes": replies,
            "history": [[event["wall_ms"], history.told(event)] for event in reversed(events)],
        }

    def _client(self, node: NodeConfig) -> Client:
        return self._target.client(node, EVENTS_WAIT_S)

    async def _look(self) -> None:
        """Ask all nodes, read the new audit events, and note who is gone."""
        self._views = await self._target.ask_all()
        best = best_of(self._views)
        now_ms = _now_ms()
        if _has_quorum(best):
            self._sure_ms = now_ms
        gone = {row.node for row in rows(self._views) if row.state == GONE}
        if not _has_quorum(best):
            gone.add("")
        open_spans = {node for node, _, end in self._seen if end is None}
        self._seen = [(n, begin, now_ms if end is None and n not in gone else end) for n, begin, end in self._seen]
        self._seen = [span for span in self._seen if span[2] is None or span[2] > now_ms - SHOWN_MS]
        self._seen += [(node, now_ms, None) for node in sorted(gone - open_spans)]
        if best and not is_sticky(best):
            with suppress(RaftstoreError, TimeoutError):
                async with (
                    asyncio.timeout(EVENTS_WAIT_S),
                    self._client(self._target.config.node(best["node"])) as client,
                ):
                    await self._read(client, best["event_seq"])

    async def _read(self, client: Client, last: int) -> None:
        if self._number is None:
            self._number = max(0, last - EVENTS_MAX)
        if self._number < last:
            async with aclosing(client.events(self._number, follow=False)) as events:  # type: ignore[type-var]
                async for event in events:
                    self._number = event["number"]
                    if "to_state" in event:  # A gap in the trail has no such field.
                        self._events.append(event)

    async def _past(self, find: str, best: Status | None) -> dict[str, object]:
        """The lanes: sessions that moved last come first."""
        now_ms = _now_ms()
        nodes = list(self._views)
        sure_ms = now_ms if _has_quorum(best) else self._sure_ms or 0
        by_session: dict[str, list[dict[str, Any]]] = {}
        for event in self._events:
            if event["session_id"]:
                by_session.setdefault(event["session_id"], []).append(event)
        for session in await self._listed(find, best):
            # If there is no event about it, it has been where it is for longer than the page shows.
            began = session.as_dict() | {"event": "Revived", "wall_ms": 0, "to_state": session.state.name}
            by_session.setdefault(session.session_id, [began])
        moved = {
            name: max((e["wall_ms"] for e in its if e["event"] == "OwnerChanged"), default=0)
            for name, its in by_session.items()
        }
        first_ms = self._events[0]["wall_ms"] if self._events else now_ms
        begin_ms = max(now_ms - SHOWN_MS, min(first_ms, now_ms - SHOWN_MIN_MS))
        lanes = []
        for name, events in sorted(by_session.items(), key=lambda item: (-moved[item[0]], item[0])):
            own = history.own_rows(events, nodes, sure_ms, now_ms)
            if not own or (own[-1][5] == history.STATES.index("TERMINATED") and own[-1][0] < begin_ms):
                continue
            if own[-1][3] == nodes.index(find) if find in nodes else find.lower() in name.lower():
                lanes.append({"id": name, "own": own, "ops": history.marks(events), "longest": 0})
        return {
            "begin_ms": begin_ms,
            "end_ms": now_ms,
            "nodes": nodes,
            "states": history.STATES,
            "kinds": history.KINDS,
            "faults": self._faults(now_ms),
            "lanes": lanes[:LANES_MAX],
            "has_more": len(lanes) > LANES_MAX or len(self._sessions) >= LISTED,
        }

    async def _listed(self, find: str, best: Status | None) -> Iterable[Session]:
        """Sessions of one gateway, or those whose ids begin with `find`. Most of them have not moved for long."""
        chosen = {}
        if find in self._views:
            chosen["owner"] = find
        elif find and find.isascii() and find.isprintable():  # Otherwise no id begins with it.
            chosen["after"] = f"{find[:-1]}{chr(ord(find[-1]) - 1)}~"  # the last possible id before the wanted ones
        asked = [best["node"]] if best else []
        if best and is_sticky(best):  # Each of these nodes knows only its own sessions.
            asked = list(answers(self._views))
        with suppress(RaftstoreError):
            found = []
            for name in asked:
                async with self._client(self._target.config.node(name)) as client:
                    found += await client.list_sessions(limit=LISTED, **chosen)
            if asked:
                self._sessions = found
        return [session for session in self._sessions if session.state is not SessionState.TERMINATED]

    def _faults(self, now_ms: int) -> list[list[Any]]:
        serving = {row.node for row in rows(self._views) if row.state == SERVES}
        told = [
            (node, begin, begin if end is None and node in serving else end)
            for node, begin, end in history.losses(self._events)
        ]
        faults = [
            [history.GONE if node else history.NO_MAJORITY, begin, end or now_ms, node, "", end is None]
            for node, begin, end in history.joined([*told, *self._seen])
        ]
        return sorted(faults, key=lambda fault: fault[1])


def _has_quorum(status: Status | None) -> bool:
    return status is not None and status["quorum"]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
