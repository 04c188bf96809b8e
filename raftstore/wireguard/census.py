"""Counts the clients of a gateway by their states, for its status and its metrics. docs/monitor.md explains each."""

from __future__ import annotations

import contextlib
from collections.abc import Container, Mapping

from raftstore.errors import Unavailable
from raftstore.gateway.loops import Loops
from raftstore.status import GatewayStatus
from raftstore.store.node.node import Node
from raftstore.wireguard.clients.entry import DISABLED
from raftstore.wireguard.kernel.device import Peer

STATES = ("connected", "idle", "never_seen", "refused", "disabled")


class Census:
    """Adds `client_counts` to what the node's gateway tells in the status, from the first count on."""

    def __init__(self, node: Node, loops: Loops) -> None:
        self._node = node
        self._loops = loops
        self._status = GatewayStatus()  # It is replaced whole, because any thread may ask.
        others = node.more_status
        node.more_status = lambda: others() | self._status

    def count(self, clients: Container[str], served: Mapping[str, Peer], heard_before: Container[str]) -> None:
        """Count anew. `served` has the peers by session, and `heard_before` those that came with a known remote."""
        counts = dict.fromkeys(STATES, 0)
        for session_id, peer in served.items():
            if peer.is_connected:
                counts["connected"] += 1
            elif peer.last_handshake or session_id in heard_before:
                counts["idle"] += 1
            else:
                counts["never_seen"] += 1
        failed = [name for name in self._loops.last_errors if name in clients and name not in served]
        with contextlib.suppress(Unavailable):  # A node that does not run has no clients.
            counts["refused"] = sum(map(self._node.owns, failed))
            counts["disabled"] = sum(name.startswith(DISABLED) for name in self._node.table().entries)
        self._status = {"client_counts": counts}
