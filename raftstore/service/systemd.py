"""Tells the service manager how the node is: sd_notify, and the watchdog."""

from __future__ import annotations

import asyncio
import logging
import os
import socket

log = logging.getLogger("raftstore.cli.run")  # Operators filter their logs by this name.


async def feed_watchdog() -> None:
    """Tell the service manager again and again that the event loop turns, if it wants to know."""
    every_s = int(os.environ.get("WATCHDOG_USEC", "0")) / 2_000_000
    while every_s:
        notify("WATCHDOG=1")
        await asyncio.sleep(every_s)


def notify(state: str) -> None:
    """Tell the service manager about a change of state (sd_notify), if there is a service manager."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.connect(address)
            manager.send(state.encode())
    except OSError as problem:
        log.warning("the service manager could not be told %s at NOTIFY_SOCKET=%s: %s", state, address, problem)
