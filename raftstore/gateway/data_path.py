"""The interface through which the engine of a `Gateway` uses its data path.

A user's subclass of `Gateway` implements the first part, and `api.py` adapts it. The library's own gateways
derive from `DataPath` as well, and so can override the second part. That part may change between releases.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from raftstore.gate import Gate
from raftstore.gateway.checks import Fault
from raftstore.gateway.loops import Work
from raftstore.gateway.traffic import Traffic
from raftstore.node.gateway_api import DataPathInfo, Fitness
from raftstore.status import GatewayStatus
from raftstore.types import Session


class WarmClient(NamedTuple):
    """What a data path needs for one client."""

    entry: bytes
    remote: str  # as in the binding of its session


class WarmPath(Protocol):
    """What a data path must offer for a warm standby. No two of these calls overlap."""

    async def warm(self, clients: Mapping[str, WarmClient]) -> Collection[str]:
        """Configure these clients without a handshake, and return those accepted. `endpoints` must hide them.

        A client that is already warm has the same entry, and only gets its new endpoint.
        """

    async def cool(self, session_ids: Collection[str]) -> None:
        """Remove these warm clients. Unknown ones are ignored."""

    def damaged(self) -> Collection[str]:
        """Return the warm clients found to be misconfigured since the last call."""

    def switch(self, staying: Mapping[str, str]) -> None:
        """Expose all warm clients to `endpoints` and `release`. `staying` maps those that stay to their remotes."""

    def call(self) -> None:
        """Initiate handshakes with the clients that stayed, now that the gate is open."""

    def pass_probes_until(self, until_ns: int) -> None:
        """Let only probes through the closed gate until this time."""


class DataPath(ABC):
    """Everything that the engine needs from a data path. All methods are called on the engine's event loop."""

    # --- the methods that `Gateway` documents -------------------------------------------------------------------------
    @abstractmethod
    async def carry(self, session: Session, entry: bytes) -> None:
        """See `Gateway.carry`."""

    @abstractmethod
    async def release(self, session_id: str) -> None:
        """See `Gateway.release`."""

    @abstractmethod
    async def endpoints(self) -> Mapping[str, str | None]:
        """See `Gateway.endpoints`."""

    @abstractmethod
    async def prepare(self) -> None:
        """See `Gateway.prepare`."""

    @abstractmethod
    async def close(self) -> None:
        """See `Gateway.close`."""

    @abstractmethod
    def problem(self) -> str | None:
        """See `Gateway.problem`."""

    @abstractmethod
    def warnings(self) -> Sequence[str]:
        """See `Gateway.warnings`."""

    # --- health -------------------------------------------------------------------------------------------------------
    def faults(self) -> Sequence[Fault]:
        """Return this gateway's own faults. Among those of one rank, the first is reported. This must not block."""
        problem = self.problem()
        return [Fault(problem, Fitness.UNABLE)] if problem else []

    def is_disputed(self) -> bool:
        """Return whether a probe between this gateway and another one fails, and either of them may be the cause."""
        return False

    def is_forwarding_disputed(self) -> bool:
        """Return whether such a dispute may mean that this gateway forwards nothing, even if it answers clients."""
        return self.is_disputed()

    def drops_new_connections(self) -> bool:
        """Return whether clients may go unanswered because of their own load, which would follow them anywhere."""
        return False

    async def run_checks(self, poll: Work) -> None:
        """Run all checks, so that `faults` covers everything wrong at call time. `poll` re-runs `endpoints`."""
        await poll()

    def traffic(self) -> Traffic | None:
        """Return whether clients get replies, or None if this data path does not measure that."""
        return None

    async def is_gated(self, gate: Gate) -> bool:
        """Return whether the gate is still attached to all devices. Called once a second."""
        return await asyncio.to_thread(gate.is_attached)

    # --- clients ------------------------------------------------------------------------------------------------------
    def warm_path(self) -> WarmPath | None:
        """Return the object that holds a warm standby's clients, or None if this data path does not support that."""
        return None

    def has_expired(self, session_id: str) -> bool:
        """Return whether a client has expired. If so, it is neither installed nor fetched, despite its entry."""
        return False

    def why_withdrawn(self, session_id: str) -> str:
        """Return the termination reason for the session of a client whose entry has been removed."""
        return "REMOVED"

    # --- reporting ----------------------------------------------------------------------------------------------------
    def peer_info(self) -> DataPathInfo:
        """Return the information that the next report passes to the other gateways' data paths."""
        return DataPathInfo()

    def status(self) -> GatewayStatus:
        """Return what the data path adds to the node's status. Thread-safe."""
        return GatewayStatus()
