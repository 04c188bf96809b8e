"""What a call of several steps needs from `Node`, such as `attach` or a host's `login`."""

from abc import abstractmethod

from raftstore.config import ClusterConfig
from raftstore.core.proposals import Requests
from raftstore.node.serving.serving_node import ServingNode
from raftstore.session_ops import SessionOps
from raftstore.system.bridge import Bridge


class NodeApi(SessionOps):
    """A node as its callers use it, from any event loop. `Node` implements and documents these methods."""

    config: ClusterConfig
    node_id: str
    _runtime: ServingNode
    _requests: Requests
    _bridge: Bridge  # set when the node starts

    @abstractmethod
    def _opened(self) -> ServingNode:
        """Return the running node, or raise Unavailable if it cannot take a request."""
