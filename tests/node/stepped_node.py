"""A stand-in for a node, on which migration and drain run step by step."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

from raftstore.config.tables import LimitsTable
from raftstore.core.proposals import Answer, Request, error_of
from raftstore.host.dispatch import Dispatcher
from raftstore.members import LEVEL_SERVED
from raftstore.node.requests.session_locks import SessionLocks
from raftstore.node.serving.application import Application
from raftstore.node.serving.attached_gateway import AttachedGateway
from raftstore.ownership import StateMachine
from raftstore.types import OpId
from tests.support.node_parts import INCARNATION, ME, REQUESTS, ReplicaRig
from tests.support.virtual_cluster import BINDING


class SteppedNode:
    """A node for the procedures. Each operation is an entry of its own, and `before` can run others ahead of it."""

    node_id = ME

    def __init__(self) -> None:
        self.rig = ReplicaRig()
        self.rig.configure(level=LEVEL_SERVED)
        self.requests = REQUESTS
        config = SimpleNamespace(limits=LimitsTable())
        self.core = SimpleNamespace(why_not_taken=lambda: None, replica=self.rig.replica, config=config)
        self.core.is_cut_off = lambda: True  # So nothing waits for an election.
        self.releaser = self
        self.clock = self.rig.clock
        self.dispatcher = Dispatcher()
        self.gateway = AttachedGateway()
        self.session_locks = SessionLocks()
        self.kept_values = SimpleNamespace(wait_saved=AsyncMock())  # No stop has left values on the disk.
        self.application = SimpleNamespace(
            resumes_every_arrival=lambda: True,
            needs_release=lambda: True,
            room_to_release=nullcontext,
            handles=Application(),
        )
        self.kinds: list[str] = []
        self.begun: list[str] = []
        self.dead: set[str] = set()
        self.before: dict[str, list[tuple[object, ...]]] = {}

    @property
    def machine(self) -> StateMachine:
        return self.rig.replica.machine

    async def execute(self, request: Request, *, begun: bool = False) -> Answer:
        self.kinds.append(request.op.name)
        if begun:
            self.begun.append(request.op.name)
        for node_id, op, *args in self.before.pop(request.op.name, []):
            self.rig.by(node_id, op, *args)  # type: ignore[arg-type]
        answer = self.rig.do(request)
        if answer.reason is None:
            return answer
        raise error_of(answer, request, OpId(ME, INCARNATION, 0))

    async def give_up(self, request: Request, execute=None) -> Answer:
        self.release(request)
        return await (execute or self.execute)(request)

    def release(self, request: Request) -> None:
        """Stands for the time in which the program releases a session. A test may replace it."""

    def add_owner_address(self, error: Exception) -> None:
        """No node has a public address here."""

    def is_node_live(self, node_id: str) -> bool:
        return node_id not in self.dead and not self.machine.nodes[node_id].draining

    def create(self, *names: str) -> None:
        for name in names:
            assert self.rig.do(REQUESTS.create(name, BINDING, None, None, None)).reason is None
