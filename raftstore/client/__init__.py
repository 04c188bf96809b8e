"""The client of a node's HTTP API. It has the methods of `Node` and raises the same errors, from any other process.

A client can steer sessions, but it cannot act for them, because it holds no lease. A process that serves sessions
uses `worker/` instead.
"""

from typing import TYPE_CHECKING

from raftstore.client.reading import CertificateEnded, Forbidden, NoAnswer, Placed, RequestFailed, Unreachable
from raftstore.system.lazy_imports import import_name

__all__ = ["CertificateEnded", "Client", "Forbidden", "NoAnswer", "Placed", "RequestFailed", "Unreachable"]

if TYPE_CHECKING:
    from raftstore.client.client import Client
else:

    def __getattr__(name: str) -> object:
        """Import the client when somebody first asks for it, because it needs aiohttp and the outcomes do not."""
        if name != "Client":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = import_name("raftstore.client.client", name)
        return value
