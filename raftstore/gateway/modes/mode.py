"""The one interface behind which the ways differ in which clients' packets reach the gateways.

| mode | a client's packets reach | file |
|---|---|---|
| `shared` | all gateways, so each one can serve it | this one |
| `floating` | the gateway that holds the virtual IP | `floating.py` |
| `balanced` | the gateway that a router or load balancer chooses | `balanced.py` |

**No mode can make two gateways serve one client.** A mode only wishes: who should ask for a session, and whether a
client that this node owns is installed yet. Sessions change their owners by the ordinary operations, and `Installed`
lets a client in only while the node owns it. A mode that wishes wrongly costs service, and nothing else.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, ClassVar

from raftstore.config.tables import SHARED
from raftstore.routing import Placement
from raftstore.status import GatewayStatus
from raftstore.types import Binding, Session

if TYPE_CHECKING:
    from raftstore.gateway.engine import GatewayParts

ModeMaker = Callable[["GatewayParts"], "Mode"]


class Mode:
    """The mode `shared`, from which the others derive. A mode may use `parts` as soon as the gateway starts."""

    name: ClassVar[str] = SHARED
    # Whether every gateway hears every client. Only then can another one stand in for a client that is refused here,
    # and only then do silent clients mean that this gateway is cut off.
    reaches_all: ClassVar[bool] = True
    own_entries: ClassVar[Mapping[str, bytes]] = MappingProxyType({})  # sessions beside those of the table's clients

    def __init__(self, parts: GatewayParts) -> None:
        self._parts = parts

    def start(self) -> None:
        """Begin the mode's own loops."""

    def close(self) -> None:
        """End all that the mode has begun outside of the gateway's loops."""

    # --- between `Installed` and the data path ------------------------------------------------------------------------
    async def carry(self, session: Session, entry: bytes) -> None:
        """Let the client's packets pass, as `Gateway.carry` does."""
        await self._parts.data_path.carry(session, entry)

    async def release(self, session_id: str) -> None:
        """Stop the client's packets, as `Gateway.release` does."""
        await self._parts.data_path.release(session_id)

    async def endpoints(self) -> Mapping[str, str | None]:
        """Return who is carried, as `Gateway.endpoints` does."""
        return await self._parts.data_path.endpoints()

    # --- what the reconciler asks -------------------------------------------------------------------------------------
    def see(self, session: Session) -> None:
        """Take note of a client's session. This happens once in each sweep (`agenda.py`)."""

    def forget(self, session_id: str) -> None:
        """Take note that a client was added, changed or removed."""

    def may_install(self, session_id: str) -> bool:
        """Return whether a client that this node owns should be put into the data path now."""
        return True

    def creator(self, able: Placement, session_id: str) -> str | None:
        """Return which of these gateways should create the session of a new client."""
        return able.preferred_node(session_id)

    def refuge(self, healthy: Placement, session_id: str) -> str | None:
        """Return which of these gateways gets the client because this one is unhealthy, or None if it stays."""
        return healthy.preferred_node(session_id)

    def fetch_with(self, session: Session) -> Binding | None:
        """Return the binding with which to fetch a session that another node owns, or None to leave it there."""
        return None

    # --- what operators are told --------------------------------------------------------------------------------------
    def problem(self) -> str | None:
        """Return why this gateway is unhealthy in this mode, or None."""
        return None

    def why_not_serving(self) -> str | None:
        """Return why clients do not reach this gateway although they should, or None. It moves no client."""
        return None

    def warnings(self) -> Sequence[str]:
        """Return sentences about what an operator should mend."""
        return ()

    def status(self) -> GatewayStatus:
        """Return what the mode adds to the node's status. Any thread may ask."""
        return {"mode": self.name}
