"""What all demos share: how a scene is played, and how it talks to the nodes.

Each scene acts out with real processes what a client, an operator or a fault would do, and narrates it. It then records
whether a promise was kept, judging only by the nodes' answers and its own clock. Throughout, a watcher asks every node
which sessions it owns, and looks for a session with two owners.

A slow machine causes elections, lapsed leases and timeouts, none of which breaks a promise. A scene that meets one
proves nothing, and is repeated. So each scene undoes its own fault, however it ends.
"""

import asyncio
import contextlib
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from raftstore.cli.demo.verdicts import ACCEPTED, Call, Promise, Trail
from raftstore.client import NoAnswer, Unreachable
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.node.moves.drain import NO_SUCCESSOR
from raftstore.system.programs import CommandError, run
from raftstore.testing.processes import POLL_S, LocalProcesses
from raftstore.testing.waiting import until
from raftstore.types import Binding, Reason, Session

WAIT_S = 15.0  # how long a scene waits for anything before the demo gives up
PLAYS_MAX = 5  # how often a scene that proves nothing is played
GUESTS = 5  # sessions on the drained node, and on each sticky node
PROGRESS_TEXTS = ("still has to move", "still have to move")  # A slow drain prints these before its error, if any.
TRANSIENT_ERRORS = (Unreachable, NoAnswer, Unavailable)  # A waiting scene retries after these.
PASSING_REASONS = frozenset(  # A healthy cluster on a slow machine may refuse any request with these.
    (Reason.NO_QUORUM, Reason.LEASE_LOST, Reason.OVERLOADED, Reason.NODE_NOT_LIVE, Reason.REQUEST_EXPIRED)
)
PASSING_TEXTS = (*PASSING_REASONS, Reason.DEADLINE_PASSED, "outcome unknown", NO_SUCCESSOR)  # the same for a command

Scene = Callable[[], Awaitable[None]]
Printer = Callable[[str], None]  # prints one line


class DemoFailed(RaftstoreError):  # noqa: N818 - says what happened
    """The demo could not continue. The message says what it was waiting for."""


def is_disturbance(problem: RaftstoreError) -> bool:
    """Return whether a slow machine can explain this error."""
    if isinstance(problem, Unavailable | Rejected):
        return problem.reason in PASSING_REASONS
    if isinstance(problem, CommandError):
        return any(text in str(problem) for text in PASSING_TEXTS)
    return isinstance(problem, OutcomeUnknown | NoAnswer)


async def timed[T](work: Awaitable[T]) -> tuple[T, Call]:
    """Return the result of a request, and when it was made."""
    sent_s = time.monotonic()
    result = await work
    return result, Call(sent_s, time.monotonic())


async def answer_to(work: Awaitable[Session]) -> str:
    """Return the reason why an operation was refused, or ACCEPTED."""
    try:
        await work
    except (Unavailable, Rejected) as refusal:
        return str(refusal.reason)
    return ACCEPTED


async def outcome_of(work: Awaitable[Session]) -> Session | Rejected:
    """Return the session or the cluster's rejection. A disturbance is raised, so that the scene is repeated."""
    try:
        return await work
    except Rejected as refusal:
        if is_disturbance(refusal):
            raise
        return refusal


async def decision_on(work: Awaitable[Session]) -> str:
    """Like `outcome_of`, but return only the reason for a rejection, or ACCEPTED."""
    outcome = await outcome_of(work)
    return str(outcome.reason) if isinstance(outcome, Rejected) else ACCEPTED


class Watcher:
    """Polls all nodes for the owners of the watched sessions, for as long as the demo runs.

    The nodes are asked in turn, so two may say yes because the session moved in between. The watcher therefore asks the
    first one again. If it still says yes with the same epoch, it was the owner throughout, and there were two owners at
    the time of the second answer. `overlaps` lists these cases. `checks` counts the rounds that could have found one,
    because two nodes answered, and at least one was the owner.
    """

    def __init__(self, cluster: LocalProcesses) -> None:
        self._cluster = cluster
        self.sessions: list[str] = []
        self.checks = 0
        self.overlaps: list[str] = []

    async def run(self) -> None:
        """Poll until this task is cancelled."""
        while True:
            for session_id in list(self.sessions):
                await self.look(session_id)
            await asyncio.sleep(POLL_S)

    async def look(self, session_id: str) -> None:
        """Ask all nodes once who owns this session."""
        epochs = {}
        for node_id in self._cluster.running():
            with contextlib.suppress(RaftstoreError):
                epochs[node_id] = await self._cluster.clients[node_id].owned_epoch(session_id)
        owners = [(node_id, epoch) for node_id, epoch in epochs.items() if epoch is not None]
        if len(epochs) > 1 and owners:
            self.checks += 1
        if len(owners) > 1 and await self._owned_epoch(owners[0][0], session_id) == owners[0][1]:
            self.overlaps.append(f"{session_id}: {owners}")

    def verdict(self) -> Promise:
        """Return what the rounds so far have shown."""
        text = "No two nodes answer as the owner of one session at the same time."
        evidence = f"the running nodes were compared {self.checks} times"
        if self.overlaps:
            return Promise(text, False, "; ".join([evidence, *self.overlaps]))
        return Promise(text, True if self.checks else None, evidence)

    async def _owned_epoch(self, node_id: str, session_id: str) -> int | None:
        with contextlib.suppress(RaftstoreError):
            return await self._cluster.clients[node_id].owned_epoch(session_id)
        return None


class Demo(ABC):
    """Plays the scenes of a demo in order. Subclasses define the scenes."""

    def __init__(self, cluster: LocalProcesses, say: Printer, title: Printer) -> None:
        self.cluster = cluster
        self.clients = cluster.clients
        self.say = say
        self._title = title
        self.promises: list[Promise] = []
        self.watcher = Watcher(cluster)
        self.first_versions: dict[str, int] = {}  # of each session that `created_at` has created
        self._ports = 40_000
        self._last_title = ""
        self._play = 1  # counts the plays of the current scene

    @abstractmethod
    def scenes(self) -> Sequence[Scene]:
        """Return the scenes in order."""

    async def run(self) -> list[Promise]:
        """Play all scenes and return what was promised.

        If a scene fails, and not from a disturbance, the demo stops, and that counts as a broken promise.
        """
        watching = asyncio.create_task(self.watcher.run())
        try:
            for scene in self.scenes():
                await self._play_until_it_proves_something(scene)
        except RaftstoreError as problem:
            self.note("The demo runs to completion.", False, str(problem))
        finally:
            watching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await watching
        return [*self.promises, self.watcher.verdict()]

    async def _play_until_it_proves_something(self, scene: Scene) -> None:
        """Repeat a scene that left a promise unchecked. A play that found a broken promise is always the last."""
        earlier = len(self.promises)
        for play in range(1, PLAYS_MAX + 1):
            self._play = play
            if self.is_repeating:
                self.say(f"That was inconclusive ({self._why_unchecked(earlier)}), so the scene is repeated.")
                await self.cluster.wait_ready(*self.cluster.running())
                del self.promises[earlier:]
            try:
                await scene()
            except RaftstoreError as problem:
                if not is_disturbance(problem):
                    raise
                self.note(f"The rest of the scene: {self._last_title}.", None, str(problem))
            verdicts = {promise.kept for promise in self.promises[earlier:]}
            if False in verdicts or None not in verdicts:
                return

    def _why_unchecked(self, earlier: int) -> str:
        return next(promise.evidence for promise in self.promises[earlier:] if promise.kept is None)

    # --- what the scenes use --------------------------------------------------------------------------------------
    @property
    def is_repeating(self) -> bool:
        """Whether the current scene has been played before."""
        return self._play > 1

    def title(self, text: str) -> None:
        """Announce a scene, unless this is a repetition."""
        if text != self._last_title:
            self._title(text)
        self._last_title = text

    def note(self, promise: str, kept: bool | None, evidence: str) -> None:
        """Record whether a promise was kept, and the evidence. None means that it proves neither."""
        self.promises.append(Promise(promise, kept, evidence))

    @contextlib.asynccontextmanager
    async def killed(self, node_id: str) -> AsyncIterator[None]:
        """Kill a node, and restart it after the block."""
        self.cluster.kill(node_id)
        try:
            yield
        finally:
            self.cluster.start(node_id)
        await self.cluster.wait_ready(node_id)

    def binding(self) -> Binding:
        """Return the transport of a newly connected client. Each call returns a new one."""
        self._ports += 1
        return Binding(f"t{self._ports}", "udp", f"198.51.100.7:{self._ports}")

    async def until[T](self, ask: Callable[[], Awaitable[T]], what: str, holds: Callable[[T], object] = bool) -> T:
        """Poll until the answer satisfies `holds`, and return it. Raises DemoFailed after WAIT_S."""

        async def fitting_answers() -> list[T]:
            answer = await ask()
            return [answer] if holds(answer) else []

        [answer] = await until(
            fitting_answers, f"{what}.", within_s=WAIT_S, poll_s=POLL_S, forgiven=TRANSIENT_ERRORS, error=DemoFailed
        )
        return answer

    async def operate(self, *arguments: str) -> str:
        """Run a `raftstore` command as an operator would, and show and return its output.

        A command that is refused as unavailable, for example during an election, is repeated for up to WAIT_S.
        """
        command = sys.executable, "-m", "raftstore", *arguments, "--config", f"{self.cluster.directory}/cluster.conf"
        deadline_s = time.monotonic() + WAIT_S
        while True:
            try:
                output = await asyncio.to_thread(run, *command, ignore=PROGRESS_TEXTS)
                break
            except CommandError as problem:
                if "raftstore: unavailable: " not in str(problem) or time.monotonic() > deadline_s:
                    raise
        for line in (f"$ raftstore {' '.join(arguments)}", *output.splitlines()):
            self.say(f"  {line}")
        return output

    async def created_at(self, node_id: str, name: str, **settings: Any) -> Session:
        """Create a session on a node. A repeated scene gets a new id. `settings` are passed to `create`."""
        session_id = f"{name}.{self._play}" if self.is_repeating else name
        session = await self.clients[node_id].create(session_id, binding=self.binding(), **settings)
        self.first_versions[session_id] = session.state_version
        return session

    async def attached(self, node_id: str, name: str, **settings: Any) -> Session:
        """Create a session as `created_at` does, and add it to the watcher."""
        session = await self.created_at(node_id, name, **settings)
        self.watcher.sessions.append(session.session_id)
        await self.watcher.look(session.session_id)  # The scene may kill the owner before the next round.
        return session

    async def read(self, node_id: str, session_id: str) -> Session:
        """Return the result of a linearizable read at this node, after any election."""
        return await self.until(partial(self.clients[node_id].get, session_id), f"{node_id} reads {session_id}")

    async def reattach(self, node_id: str, session: Session, timeout_ms: int | None = None) -> Session:
        """Ask a node to bind a session to a new transport."""
        name = session.session_id
        version = session.state_version
        return await self.clients[node_id].reattach(
            name, expected_version=version, binding=self.binding(), timeout_ms=timeout_ms
        )

    async def trail_of(self, node_id: str) -> Trail:
        """Return all audit events of this node."""
        return [event async for event in self.clients[node_id].events(after=0, follow=False)]

    async def events_of(self, node_id: str, session_id: str) -> Trail:
        """Return this node's audit events for a session."""
        return [event for event in await self.trail_of(node_id) if event.get("session_id") == session_id]
