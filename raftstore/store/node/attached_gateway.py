"""What the network in front of a gateway means for its node's takeovers and drains.

Normally any node can serve any session, so a node may give its sessions to whomever it likes. But if the network brings
a client's packets to one node only, that node *fetches* the session, and giving it to another one would cut the client
off. Steering only chooses who asks for a session and when. The ownership machine judges each request as ever.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftstore.types import Session


class Steering(NamedTuple):
    """A gateway sets this once. The node's thread reads it, so `is_fetched` may look at nothing but its argument."""

    anchor: str | None = None  # the session with whose owner all others belong
    is_fetched: Callable[[Session], bool] = lambda session: False  # whether a drain waits until others fetch it
    patience_s: float = 0.0  # for how long a drain waits for that
