"""What `raftstore run` needs from its node beyond the public methods of `Node`."""

from collections.abc import Callable
from typing import NamedTuple

from raftstore.node.node import Node
from raftstore.status import GatewayStatus
from raftstore.storage.failures import is_disk_full
from raftstore.transport.tls import TlsContexts
from raftstore.types import Session


class SessionCounts(NamedTuple):
    """The sessions that take up a node's memory."""

    owned: int  # those that it acts for, or is giving up
    stored: int  # all in its replica, including the ended ones


def count_sessions(node: Node) -> SessionCounts:
    """Return how many sessions the node has. Call this on its event loop."""
    runtime = node._runtime
    return SessionCounts(len(runtime.owned) + len(runtime.owned.giving_up()), len(runtime.machine.sessions))


def resume_arrivals_with(node: Node, resume: Callable[[Session], None]) -> None:
    """Pass the sessions that arrive at a node without a gateway to `resume`, unless a worker asks for them."""
    application = node._runtime.application

    def resume_unless_taken(session: Session) -> None:
        if not application.handles.takes_arrivals():
            resume(session)

    node.on_assigned(resume_unless_taken)
    application.leave_gaps_to_the_program()


def set_release_timeout(node: Node, timeout_ms: int | None) -> None:
    """Set the default of `Node.stop`, which a gateway calls too. None keeps it."""
    node._runtime.shutdown.set_release_timeout(timeout_ms)


def extend_status(node: Node, more: GatewayStatus) -> None:
    """Add these fields to the status of the node's gateway. Later changes to them show too."""
    gateway = node._runtime.gateway
    of_gateway = gateway.status
    gateway.status = lambda: {**of_gateway(), **more}


def has_stopped_on_full_disk(node: Node) -> bool:
    """Return whether the node has failed only because its disk is full, so that it may simply be started again."""
    runtime = node._runtime
    has_storage_failed = runtime.failed is not None and runtime.failed[0] == "STORAGE_FAILED"
    return has_storage_failed and is_disk_full(runtime.persistence.failure)


def certificates_in_use(node: Node) -> TlsContexts | None:
    """Return the certificates that the node has loaded, or None if it uses none."""
    return node._runtime.links.certificates
