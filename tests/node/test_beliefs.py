"""A program that follows its node's answers and callbacks eventually knows what the node owns."""

import asyncio
import random
import threading
from contextlib import suppress

import pytest

from raftstore import Node, OpId, RaftstoreError, Session, SessionState, local_cluster
from raftstore.core import core
from raftstore.testing.waiting import until
from tests.support.virtual_cluster import BINDING

SESSIONS = ("a", "b")
ROUNDS = 8
GIVING_UP = ("detach", "terminate", "migrate")


class Program:
    """The program around one node. `carried` has the sessions that it carries, with their epochs."""

    def __init__(self, node: Node, rng: random.Random, *, releases: bool) -> None:
        self.node = node
        self.rng = rng
        self.releases = releases
        self.carried: dict[str, int] = {}
        node.on_fenced(self.fenced)
        node.on_assigned(self.note)
        node.on_late_commit(self.late)
        if releases:
            node.on_release(self.release)

    def fenced(self, session_id: str, epoch: int, _reason: str) -> None:
        if self.carried.get(session_id) == epoch:
            del self.carried[session_id]

    def note(self, session: Session) -> None:
        if session.state is SessionState.ATTACHED and session.owner == self.node.node_id:
            self.carried[session.session_id] = session.epoch

    def late(self, _op_id: OpId, session: Session) -> bool:
        wants = self.rng.random() < 0.5
        if wants:
            self.note(session)
        return wants

    async def release(self, session: Session) -> None:
        await asyncio.sleep(0)
        if self.rng.random() < 0.1:
            raise OSError("the device is busy")
        self.carried.pop(session.session_id, None)

    async def ask(self, name: str, session_id: str, to: str) -> None:
        """Request one operation. A program without `on_release` stops serving on its own when it gives up a session."""
        try:
            if name == "attach":
                self.note(await self.node.attach(session_id, binding=BINDING, timeout_ms=1_500, create=True))
                return
            version = (await self.node.get(session_id, consistency="local")).state_version
            target = {"to": to} if name == "migrate" else {}
            await getattr(self.node, name)(session_id, expected_version=version, **target)
        finally:
            if name in GIVING_UP and not self.releases:
                self.carried.pop(session_id, None)

    def is_right(self) -> bool:
        """Whether nothing is in flight, and the program carries what the node owns."""
        runtime = self.node._runtime
        owned = {s: epoch for s in SESSIONS if (epoch := self.node.owned_epoch(s)) is not None}
        if len(runtime.core.proposals) or len(runtime.core.replica.late) or runtime.hand_overs.count:
            return False
        # Without `on_release`, the program is not notified when a session that it asked to give up stays.
        return owned == self.carried if self.releases else self.carried.items() <= owned.items()


@pytest.mark.parametrize("releases", [False, True])
async def test_a_program_knows_what_its_node_owns(monkeypatch: pytest.MonkeyPatch, releases: bool) -> None:
    """Several callers at each node want the same sessions concurrently, and some of them leave early."""
    monkeypatch.setattr(core, "STAYS_MS", 0)
    rng = random.Random(1)

    async def caller(program: Program, to: str) -> None:
        name = rng.choice(("attach", "attach", "attach", *GIVING_UP))
        with suppress(RaftstoreError, TimeoutError):
            async with asyncio.timeout(rng.choice((0.002, 0.01, None, None))):
                await program.ask(name, rng.choice(SESSIONS), to)

    async with local_cluster(3) as nodes:
        programs = [Program(node, rng, releases=releases) for node in nodes.values()]
        for _ in range(ROUNDS):
            await asyncio.gather(*(caller(rng.choice(programs), rng.choice([*nodes])) for _ in range(5)))
            await until(lambda: all(program.is_right() for program in programs))


@pytest.mark.parametrize("name", ["detach", "terminate"])
async def test_a_program_is_notified_of_a_session_that_its_cancelled_call_has_given_up(name: str) -> None:
    """It gets no answer, and `attach` or `on_assigned` may have reported meanwhile that it has the session."""
    notifications: list[tuple[str, int, str]] = []
    async with local_cluster(1) as nodes:
        (node,) = nodes.values()
        node.on_fenced(lambda *news: notifications.append(news))
        session = await node.attach("a", binding=BINDING, create=True)
        is_cancelled = threading.Event()
        node._bridge.inbox.post(is_cancelled.wait)  # The node's thread gets no CPU until then.
        call = asyncio.ensure_future(getattr(node, name)("a", expected_version=session.state_version))
        await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait((call,))
        is_owned_still = node.owns("a")
        is_cancelled.set()
        assert is_owned_still
        await until(lambda: notifications)
        assert (notifications[0], node.owns("a")) == (("a", session.epoch, "GIVEN_UP"), False)
