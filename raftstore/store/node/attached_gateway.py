"""All that a node knows about the gateway in its process. Gateways set it through `raftstore/store/gateway_api.py`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftstore.status import GatewayStatus
from raftstore.types import Session


class Steering(NamedTuple):
    """What the network in front of a gateway means for its node's takeovers and drains.

    Normally any node can serve any session, so a node may give its sessions to whomever it likes. But if the network
    brings a client's packets to one node only, that node *fetches* the session, and giving it to another one would cut
    the client off. Steering only chooses who asks for a session and when. The ownership machine judges each request as
    ever.

    The node's thread reads this, so `is_fetched` may look at nothing but its argument.
    """

    anchor: str | None = None  # the session with whose owner all others belong
    is_fetched: Callable[[Session], bool] = lambda session: False  # whether a drain waits until others fetch it
    fetch_timeout_s: float = 0.0  # for how long a drain waits for that


@dataclass(slots=True)
class AttachedGateway:
    """The gateway that serves the sessions of a node. The defaults hold for a node without one."""

    status: Callable[[], GatewayStatus] = GatewayStatus  # what the node's status tells besides. Any thread may ask.
    why_not_serving: Callable[[], str | None] = lambda: None
    is_attached: bool = False
    may_say_goodbye: bool = True  # Others may serve its clients as soon as they hear the node's goodbye.
    lacks_gate: bool = False  # If so, `attach` lets clients in only while the other nodes know that.
    steering: Steering = field(default_factory=Steering)


def of_gateway(name: str) -> Any:
    """Return a property by which a `Node` shows this field of its `AttachedGateway`."""
    return property(
        lambda node: getattr(node._runtime.gateway, name),
        lambda node, value: setattr(node._runtime.gateway, name, value),
    )
