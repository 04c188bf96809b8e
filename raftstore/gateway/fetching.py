"""What the modes have in common in which the network brings a client's packets to one gateway only.

- **That gateway fetches the client.** It asks the owner for the session as `Node.attach` does. So the owner releases
  the client first, or its lease has ended. The owner may not insist on its first five seconds, because the one who asks
  knows where the packets arrive.
- **Silence says nothing.** A gateway that the network has not chosen hears nobody, and is healthy all the same.
- **The network leaves first** at a drain. The gateway goes on to serve each client until another one fetches it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

from raftstore.gateway.modes.mode import Mode
from raftstore.members import why_level_too_low
from raftstore.store.node.attached_gateway import Steering

MODES_LEVEL = 2  # A gateway that speaks only protocol level 1 would end the sessions of a mode, and insist on clients.
NETWORK_LEAVES_S = 30.0  # how long a drain waits for clients to be fetched


class FetchingMode(Mode, ABC):
    """A mode in which gateways fetch their clients."""

    reaches_all = False

    @abstractmethod
    def steering(self) -> Steering:
        """Return what the node must know for takeovers and drains."""

    def start(self) -> None:
        """Tell the node that the network decides where sessions belong."""
        self._parts.common.view.steer(self.steering())

    def problem(self) -> str | None:
        """Refuse a cluster in which a gateway of an earlier release may still run."""
        cluster_map = self._parts.common.node.cluster_map()
        if cluster_map is None:
            return None  # The node has no lease either.
        refusal = why_level_too_low(cluster_map, MODES_LEVEL, f'the mode "{self.name}"')
        return None if refusal is None else refusal.detail

    def _is_leaving(self) -> bool:
        """Return whether this gateway is drained or stops, so that the network is about to leave it."""
        common = self._parts.common
        return common.lifecycle.is_stopping or common.view.why_drained() is not None
