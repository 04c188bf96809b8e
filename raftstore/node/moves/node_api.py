"""What a call of several steps needs from `Node`, such as `attach` or a host's `login`."""

from abc import abstractmethod
from typing import Any

from raftstore.config import ClusterConfig
from raftstore.core.proposals import Request, Requests
from raftstore.node.serving.serving_node import ServingNode
from raftstore.session_ops import SessionOps
from raftstore.system.bridge import Bridge
from raftstore.types import Session


class NodeApi(SessionOps):
    """A node as its callers use it, from any event loop. `Node` implements and documents these methods."""

    config: ClusterConfig
    node_id: str
    _runtime: ServingNode
    _requests: Requests
    _bridge: Bridge  # set when the node starts

    @abstractmethod
    def owns(self, session_id: str, epoch: int | None = None) -> bool:
        """Return whether this node may act for the session right now."""

    @abstractmethod
    async def get(self, session_id: str, *, timeout_ms: int | None = None) -> Session:
        """Return the session, from a linearizable read."""

    @abstractmethod
    async def _ready_to_read(self, consistency: str, timeout_ms: int | None = None) -> ServingNode:
        """Return the running node once its replica may be read."""

    @abstractmethod
    def _opened(self) -> ServingNode:
        """Return the running node, or raise Unavailable if it cannot take a request."""

    @abstractmethod
    async def _propose(self, runtime: ServingNode, request: Request) -> Any:
        """Propose an operation. When it is committed, return its session, or None if it has none."""
