"""`raftstore run --hook`: a program of yours lets any VPN serve the sessions that this node owns, and no others.

The VPN's own scripts bring the clients that arrive here with `raftstore session attach`. The program is called with one
of these words, and with the session as JSON on its standard input:

- `acquire`: the session has come from another node, or it stays here after a release. Let its client pass. If that
  fails, the session goes to the other gateways, to each one once.
- `release`: end with status 0 when no packet of this client passes any more, and none of an attempt to connect.
- `reset`: do the same for all clients. There is no session then.

**Why no other gateway carries a client while this one does.** Others may begin in four cases:

- **The session is moved, detached or ended here.** The node awaits `_let_go` before it proposes that. A program that
  fails or hangs keeps the session here. An `acquire` that is under way ends before, and no later one begins, because
  `owns()` is false.
- **This node's lease ends**, because it was killed, hangs or is cut off. The gate in the kernel has shut by then.
- **Somebody else ends the session**, and it begins again elsewhere. The cluster waits until the lease that this node
  had at that time is over. `_guard` moves the gate's deadline to the end of a later lease only when all lost sessions
  are released. It reads the end of the lease first, and then waits for the news of all that came before that lease.
- **This process ends.** In good order it shuts the gate before the node says goodbye. After a crash the deadline ends
  with the lease. The next process does not know the clients that the VPN still has. So it shuts the gate, and opens it
  only when `reset` has removed them. The API serves the VPN's scripts after that.

**Without a gate** a VPN whose node is killed or hangs goes on. So this node reports that before it is ready, and others
take its sessions over only when an operator orders it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, NamedTuple

import orjson

from raftstore.errors import RaftstoreError
from raftstore.gate import Gate
from raftstore.gatekeeper import COMPARE_S, GUARD_S, GateKeeper, take_up
from raftstore.node.dispatch import RELEASE_MAX_S
from raftstore.node.node import Node
from raftstore.types import Session, SessionState

PROGRAMS_AT_ONCE = 32  # The other calls wait for their turn.
RELEASE_TRIES = 3  # If a lost session is not released by then, the node stops, so that others serve all its clients.
NOT_ACQUIRED = "NOT_ACQUIRED"  # why a session that no gateway could serve is detached
DEVICES = "the devices"  # what `_care` is called in the log
PAGE = 1_000  # how many sessions are listed at once, to renew them

log = logging.getLogger("raftstore.hook")


class HookError(RaftstoreError):
    """The program has failed, or has taken too long."""


class HookMissingError(HookError):
    """The program cannot be started at all."""


class GatedPlace(NamedTuple):
    """A network device with a port that leads to the clients, or the device of the VPN, which has no port here."""

    device: str
    port: int | None = None
    protocol: str = "udp"


class Hook(GateKeeper):
    """Calls the program for the sessions of this node. Make it before the node starts, on the loop of the node."""

    def __init__(
        self, node: Node, program: str, places: Sequence[GatedPlace], open_gate: Callable[[str], Gate] = Gate.open
    ) -> None:
        super().__init__(node, open_gate if places else None)
        self._program = program
        self._places = places
        self._is_reset = asyncio.Event()
        self._lost: dict[str, int] = {}  # sessions that must leave the VPN, and how often that has failed
        self._turns = asyncio.Semaphore(PROGRAMS_AT_ONCE)
        self._tasks: set[asyncio.Task[None]] = set()
        self._refused: dict[str, str] = {}  # sessions that no gateway could serve, and why
        node.more_status = lambda: {"clients": {s: {"problem": why} for s, why in self._refused.copy().items()}}
        node.on_assigned(lambda session: self._begin(self._acquire(session)))
        node.on_fenced(lambda session_id, epoch, reason: self._lost.setdefault(session_id, 0))

    async def start(self) -> None:
        """Remove the clients of an earlier process, and begin. The node must run."""
        await self._take_gate()
        if self.gate is not None:
            self.gate.shut()
            await asyncio.to_thread(self._attach_gate, self.gate)
        await self._call("reset")
        self._is_reset.set()
        self._repeat("the gate", self._guard, GUARD_S)
        self._repeat(DEVICES, self._care, COMPARE_S)
        self._repeat("renewals", self._renew, self.node.config.sessions.ttl_default_ms / 4_000)

    async def _empty(self) -> None:
        await self._call("reset")

    async def close(self) -> None:
        """Leave no client in the VPN."""
        for task in self._tasks:
            task.cancel()
        try:
            await self._empty()
        except HookError as problem:
            log.warning("%s has stopped, but clients may be left in the VPN: %s", self.node.node_id, problem)

    def _why_data_path_fails(self) -> str | None:
        complaint = self._complaints.get(DEVICES)
        return complaint and f"its devices cannot be gated: {complaint}"

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- the program --------------------------------------------------------------------------------------------------
    async def _call(self, what: str, session: dict[str, Any] | None = None) -> None:
        """Return when the program has done this. Raises HookError if it fails."""
        async with self._turns:
            try:
                with tempfile.TemporaryFile(buffering=0) as text:  # A pipe would break if the program does not read it.
                    text.write(b"" if session is None else orjson.dumps(session) + b"\n")
                    text.seek(0)
                    process = await asyncio.create_subprocess_exec(
                        self._program, what, stdin=text, start_new_session=True
                    )
            except OSError as problem:
                raise HookMissingError(f"{self._program} cannot be started: {problem}") from None
            try:
                async with asyncio.timeout(RELEASE_MAX_S):
                    await process.wait()
            except TimeoutError:
                raise HookError(f"`{self._program} {what}` did not end within {RELEASE_MAX_S:g} s") from None
            finally:
                if process.returncode is None:
                    with contextlib.suppress(ProcessLookupError):  # It has just ended.
                        os.killpg(process.pid, signal.SIGKILL)
        if process.returncode:
            raise HookError(f"`{self._program} {what}` failed with exit status {process.returncode}")

    async def _let_go(self, session: Session) -> None:
        if self._is_stopping and self.gate is not None:
            return  # The gate is shut, and `reset` follows. With many clients, their releases would take too long.
        await self._is_reset.wait()
        try:
            async with self._lock(session.session_id):
                await self._call("release", session.as_dict())
        except HookError:
            await asyncio.sleep(COMPARE_S)  # The session stays. If `acquire` fails then, too, all this begins again.
            raise

    async def _acquire(self, session: Session) -> None:
        """Serve a session that waits here. One without a binding waits for its client, who comes by itself."""
        node, session_id = self.node, session.session_id
        await self._is_reset.wait()
        try:
            if session.state is SessionState.FROZEN:
                session = await take_up(node, session, session.last_binding)
            try:
                async with self._lock(session_id):
                    if node.owns(session_id, session.epoch):
                        await self._call("acquire", session.as_dict())
            except HookError as problem:
                log.warning("%s cannot serve session %s, because %s", node.node_id, session_id, problem)
                if not await self._pass_on(session):
                    await node.detach(session_id, expected_version=session.state_version, reason=NOT_ACQUIRED)
                    self._refused[session_id] = str(problem)
        except RaftstoreError as outcome:
            log.info("session %s came to %s, but is not served: %s", session_id, node.node_id, outcome)

    # --- what is done again and again ---------------------------------------------------------------------------------
    async def _guard(self) -> None:
        """Release what the node has lost. If there is nothing, move the deadline of the gate."""
        until_ns, loop, heard = self.node.lease_until_ns, asyncio.get_running_loop(), asyncio.Event()
        self.node.alive()  # The node answers between two entries. So it has posted all losses that came before.
        loop.call_soon(loop.call_soon, heard.set)  # the way that the news of a loss takes
        await heard.wait()
        if self._lost:
            if not all(await asyncio.gather(*map(self._release_lost, list(self._lost)))):
                await asyncio.sleep(COMPARE_S)
        elif not self._is_stopping:
            self._let_pass(until_ns)

    async def _release_lost(self, session_id: str) -> bool:
        async with self._lock(session_id):
            session = await self._session(session_id)
            failures = self._lost.pop(session_id)  # before the call, because the session may be lost again meanwhile
            if self.node.owns(session_id):
                return True
            try:
                await self._call("release", {"session_id": session_id} if session is None else session.as_dict())
            except Exception as problem:  # Whatever it is, the client may still be in the VPN.
                log.warning("%s has lost session %s and cannot release it: %s", self.node.node_id, session_id, problem)
                self._lost[session_id] = failures + 1
                if failures + 1 >= RELEASE_TRIES:
                    self._fail(f"session {session_id} cannot be released: {problem}")
                return False
            return True

    def _attach_gate(self, gate: Gate) -> None:
        for place in self._places:
            if place.port is None:
                gate.attach_tunnel(place.device)
            else:
                gate.attach_port(place.device, place.port, place.protocol)

    async def _care(self) -> None:
        """Gate devices that were made anew, and tell the other nodes whether there is a gate."""
        for session_id in list(self._refused):
            session = await self._session(session_id)
            if session is None or (session.owner, session.reason) != (self.node.node_id, NOT_ACQUIRED):
                del self._refused[session_id]  # Its client has come, or it has ended.
        if self.gate is not None and not await asyncio.to_thread(self.gate.is_attached):
            await asyncio.to_thread(self._attach_gate, self.gate)
        await self._tell_others()

    async def _renew(self) -> None:
        """Let no session end while its client is here."""
        node, after = self.node, None
        soon_ms = node.status()["cluster_time_ms"] + node.config.sessions.ttl_default_ms // 2
        while page := await node.list_sessions(owner=node.node_id, state="ATTACHED", limit=PAGE, after=after):
            due = [session for session in page if session.expires_at_ms < soon_ms and node.owns(session.session_id)]
            renewals = (node.renew(session.session_id, expected_version=session.state_version) for session in due)
            await asyncio.gather(*renewals, return_exceptions=True)  # There is time for another attempt.
            after = page[-1].session_id
