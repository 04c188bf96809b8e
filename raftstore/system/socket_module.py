"""Undoes PySyncObj's import-time patch of the `socket` module, which would affect the embedding program."""

import _socket
import socket


def restore_inet_ntop() -> None:
    """Restore `socket.inet_ntop`. On every system, PySyncObj replaces it with a Windows-only function."""
    if socket.inet_ntop.__module__.startswith("pysyncobj"):
        socket.inet_ntop = _socket.inet_ntop
