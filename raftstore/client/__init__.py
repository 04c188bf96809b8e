"""A client for a node's HTTP API. It offers `Node`'s methods and errors to any other process.

A client can manage sessions, but it cannot act for them, because it holds no lease. A process that serves sessions uses
`WorkerHost` instead.
"""

from typing import TYPE_CHECKING

from raftstore.client.reading import CertificateEnded, Forbidden, NoAnswer, Placed, RequestFailed, Unreachable
from raftstore.system.lazy_imports import import_name

__all__ = ["CertificateEnded", "Client", "Forbidden", "NoAnswer", "Placed", "RequestFailed", "Unreachable"]

if TYPE_CHECKING:
    from raftstore.client.client import Client
else:

    def __getattr__(name: str) -> object:
        """Import `Client` on first use, because it needs aiohttp and the error classes do not."""
        if name != "Client":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = import_name("raftstore.client.client", name)
        return value
