"""The operations that every system must support: creating, changing and reading a session.

A session has an id of 32 characters, a version, and about STATE_BYTES of state.
"""

from collections.abc import Mapping
from typing import Any, Protocol, runtime_checkable

STATE_BYTES = 100


class Refused(Exception):  # noqa: N818 - an outcome of a race, not a defect
    """Another caller changed the session first, so nothing was changed."""


class OwnerUnchanged(Exception):  # noqa: N818 - says what happened
    """A roaming client found its session at this node already, so its reconnect moved nothing."""


class Target(Protocol):
    """One system, as seen from the callers at one of its nodes. A version can be whatever that system uses."""

    async def open(self) -> None:
        """Connect, or start the node that runs in this process. Returns when operations can succeed."""

    async def close(self) -> None:
        """Disconnect, or stop the node."""

    async def create(self, session_id: str) -> Any:
        """Create a session, and return its version."""

    async def change(self, session_id: str, version: Any) -> Any:
        """Change the session if it still has that version, and return the new version. Raises Refused otherwise."""

    async def read(self, session_id: str) -> Any:
        """Return the session's version. The read is linearizable."""

    async def read_local(self, session_id: str) -> Any:
        """Return this node's local version, which may be stale."""

    async def leader(self) -> str | None:
        """Return the name of the leader, or None if the callers cannot determine it."""

    def counters(self) -> Mapping[str, int]:
        """Return the counters of the node in this process, since startup. Empty if it runs elsewhere."""


@runtime_checkable
class OwningTarget(Protocol):
    """A target whose node can also check locally whether it owns a session."""

    def owns(self, session_id: str, version: Any) -> bool:
        """Return whether this node may act for the session now. Does no I/O."""


@runtime_checkable
class RoamingTarget(Protocol):
    """A target that can do what a server does for a client that logs in, or comes from another node."""

    async def login(self, session_id: str) -> None:
        """Create a session with STATE_BYTES of state."""

    async def roam(self, session_id: str) -> None:
        """Read a session that was last changed at another node, and then take it over. The read is linearizable."""


def state_of(number: int) -> bytes:
    """Return STATE_BYTES of state, which differ from one change to the next."""
    return b"t1|udp|198.51.100.7:51820|ATTACHED|%016d|" % number + b"." * (STATE_BYTES - 52)


assert len(state_of(1)) == STATE_BYTES
