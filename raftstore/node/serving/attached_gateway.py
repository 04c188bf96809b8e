"""Everything that a node knows about the gateway in its process. It is set through `gateway_api.py`."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from raftstore.status import GatewayStatus
from raftstore.types import Binding, Session


class Steering(NamedTuple):
    """How the network in front of a gateway constrains its node's takeovers and drains.

    Normally any node can serve any session, so a node may give its sessions to any other. But if the network delivers a
    client's packets to only one node, that node *fetches* the session, and giving it to another node would cut the
    client off. Steering only determines which node requests a session, and when. The ownership machine still validates
    each request.

    The node's thread reads this, so `is_fetched` must depend only on its argument.
    """

    anchor: str | None = None  # all other sessions belong with the owner of this one
    is_fetched: Callable[[Session], bool] = lambda session: False  # whether a drain waits until others fetch it
    fetch_timeout_s: float = 0.0  # how long a drain waits for that


async def _admit_all(session_id: str, binding: Binding, login: str) -> None:
    """Only a hook checks logins."""


@dataclass(slots=True)
class AttachedGateway:
    """The gateway that serves a node's sessions. The defaults apply to a node without one."""

    status: Callable[[], GatewayStatus] = GatewayStatus  # extra fields for the node's status; thread-safe
    why_not_serving: Callable[[], str | None] = lambda: None
    may_announce_leave: bool = True  # Others may serve its clients as soon as the node announces that it has left.
    lacks_gate: bool = False  # If so, `attach` admits clients only while the other nodes know it.
    on_refused: Callable[[str, Binding], object] = lambda session_id, binding: None  # a failed `attach`; thread-safe
    # Why an `attach` belongs at a healthier gateway. Only a gateway whose clients log in has it; thread-safe
    why_sending_on: Callable[[], str | None] | None = None
    check_login: Callable[[str, Binding, str], Awaitable[None]] = _admit_all  # before an `attach` of the HTTP API
    client_prefix: Callable[[], str] | None = None  # It starts a session for each table entry that has this prefix.
    steering: Steering = field(default_factory=Steering)
