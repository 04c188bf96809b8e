"""Restricts HTTP without TLS to this machine, for both the client and the API."""

from __future__ import annotations

from raftstore.compat.config import PLAIN_API
from raftstore.compat.notices import warn
from raftstore.config import Address


def is_loopback_host(host: str) -> bool:
    """Return whether "HOST" or "HOST:PORT", as in a URL or a Host header, names a loopback address."""
    has_port = ":" in host and not host.endswith("]")
    try:
        return Address.parse(host if has_port else f"{host}:80").is_loopback()
    except ValueError:
        return False


def accepts_plain(endpoint: str) -> bool:
    """Return whether this is "http://HOST:PORT" with a loopback address, and warn if so."""
    if not endpoint.startswith("http://") or not is_loopback_host(endpoint.removeprefix("http://").rstrip("/")):
        return False
    warn(*PLAIN_API)
    return True
