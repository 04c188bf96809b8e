"""Drives one client through its probe, and polls which node owns its session and which one serves it."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from jepsen_like.check.clients import HookClients
from jepsen_like.check.journal import now_ns
from jepsen_like.check.nodes.cluster import Nodes
from jepsen_like.check.nodes.commands import NodeSubject
from jepsen_like.check.nodes.probe import Probe
from jepsen_like.check.nodes.resuming import Ping, ReceiveQueues, resume_with_ping
from jepsen_like.check.nodes.story import Broken, Pong, Read, Story
from jepsen_like.check.overdue import CHECK_WAIT_MAX_S
from jepsen_like.check.user_code import CouldNotCheck
from raftstore import InvalidArgument, RaftstoreError, Session, SessionState
from raftstore.status import Status

ROUND_PAUSE_S = 0.05
READ_WAIT_S = 1.0  # Slower reads are abandoned so that the pings continue.


class Connection(NamedTuple):
    """A client's last successful `attach`."""

    node: str
    asked_wall_ms: int  # Unix time, as in a node's status
    answered_ns: int


class ProbedClient:
    """`awake` returns the nodes that can be queried now."""

    def __init__(
        self, name: str, probe: Probe, nodes: Nodes, awake: Callable[[], Sequence[str]], subject: NodeSubject
    ) -> None:
        self.name = name
        self.probe = probe
        self.story = Story(
            name, nodes.lease_ms, clients_reattach=subject.clients_reattach, allows_new_login=subject.allows_new_login
        )
        self.session_id = ""
        self.is_attaching = False
        self.was_ended = False  # by the check
        self._connection: Connection | None = None
        self._nodes = nodes
        self._awake = awake
        self._subject = subject
        self._sessions = HookClients(nodes)
        self._turn = asyncio.Lock()  # The story requires that reads and pings never overlap.

    def is_served(self, since_ns: int) -> bool:
        """Return whether its owner has answered a ping that was sent after this time."""
        return self.story.served is not None and self.story.served.asked_ns > since_ns

    def was_fenced(self, statuses: Mapping[str, Status]) -> bool:
        """Return whether the node at which it last attached has lost its sessions since, for example in a stall."""
        if self._connection is None:
            return False
        fenced_ms = statuses[self._connection.node]["last_fenced_ms"]
        return fenced_ms is not None and fenced_ms >= self._connection.asked_wall_ms

    def was_unbound(self) -> bool:
        """Return whether a read after its last attach shows the session detached, or at another node."""
        if self._connection is None or not self.story.reads:
            return False
        asked_ns, _, session = self.story.reads[-1]
        if asked_ns < self._connection.answered_ns or session.state is SessionState.TERMINATED:
            return False
        return session.state is SessionState.RECOVERING or session.owner != self._connection.node

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(ROUND_PAUSE_S)
            await self.ask_all()

    async def ask_all(self) -> None:
        """Ping each node, and then read the session."""
        async with self._turn:
            if self.session_id:
                for node in self._nodes.node_ids:
                    if node in self._awake():
                        await self._ping(node)
                await self._read()

    async def ask_former_owner(self, node: str) -> bool:
        """Ping a node that the session has left. Return whether an answer would have been judged."""
        async with self._turn:
            await self._ping(node)
            return await self._judge_pongs()

    async def ask_resuming(
        self, node: str, queues: ReceiveQueues, resume: Callable[[], Awaitable[None]]
    ) -> Ping | None:
        """Queue a ping at a paused node, and resume it. Return None if an answer would not have been judged."""
        async with self._turn:
            await self._read()
            ping = await resume_with_ping(queues, partial(self._ping, node), resume)
            return ping if await self._judge_pongs() else None

    async def finish(self) -> None:
        """Leave no pong unjudged."""
        async with self._turn:
            await self._judge_pongs()

    async def attach(self, node: str) -> bool:
        """Try once to log in or reattach at this node, and return whether it succeeded."""
        async with self._turn:
            if node not in self._awake():
                return False
            asked_wall_ms = time.time_ns() // 1_000_000
            session_id = await self.probe.attach(self._nodes.address(node))
            if session_id is None:
                return False
            if self.was_ended and self._subject.allows_new_login:
                self.story.add_possible_login()
            elif self.session_id not in ("", session_id):
                raise self._changed_session(session_id)
            if self.session_id and self._subject.pings_previous and await self.probe.ping_previous():
                raise Broken(self.story.two_bindings(now_ns(), node))
            self.session_id = session_id
            self._connection = Connection(node, asked_wall_ms, now_ns())
            await self._read()
            return True

    async def end(self) -> None:
        """Terminate the session as an operator would, and wait until a read confirms it."""
        while self.story.ended_ns is None:
            async with self._turn:
                try:
                    await self._sessions.end(self.session_id)
                except RaftstoreError:  # The session just changed, or there is no majority.
                    await asyncio.sleep(ROUND_PAUSE_S)
                await self._read()
        self.was_ended = True

    def _changed_session(self, session_id: str) -> CouldNotCheck:
        change = f"the probe of {self.name} had the session {self.session_id!r}, but now answers {session_id!r}."
        if self._subject.allows_new_login:
            return CouldNotCheck(f"{change} It must keep its session until the check has ended that.")
        return CouldNotCheck(
            f"{change} It must keep its session, and answer `no` when that has ended. If it cannot be kept from "
            "logging in again then, pass --allow-new-login."
        )

    async def _ping(self, node: str) -> None:
        asked_ns = now_ns()
        if await self.probe.ping(self._nodes.address(node)):
            self.story.add_pong(Pong(asked_ns, now_ns(), node))

    async def _judge_pongs(self) -> bool:
        """Read until the cluster answers. Return whether the owner is known for the time since the previous read."""
        before = self.story.session
        deadline = time.monotonic() + CHECK_WAIT_MAX_S
        while (session := await self._read()) is None:
            if time.monotonic() > deadline:
                raise CouldNotCheck(f"could not read the session of {self.name}. The machine may be too busy.")
            await asyncio.sleep(ROUND_PAUSE_S)
        return before is not None and before.epoch == session.epoch

    async def _read(self) -> Session | None:
        asked_ns = now_ns()
        try:
            async with asyncio.timeout(READ_WAIT_S):
                session = await self._sessions.session(self.session_id)
        except InvalidArgument:
            session = None
        except RaftstoreError, TimeoutError:  # The next read checks the pending pongs.
            return None
        if session is None:
            raise CouldNotCheck(
                f"the probe of {self.name} answered `attach` with {self.session_id!r}, but the cluster has no "
                "such session. It must answer with the session's id or `no`, and print nothing else."
            )
        self.story.add_read(Read(asked_ns, now_ns(), session))
        return session
