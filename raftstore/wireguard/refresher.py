"""Repeats the gratuitous ARP for the clients' addresses, so that a router that has missed a takeover recovers.

With proxy ARP each client's address is a virtual IP, and some routers keep a stale entry for hours. The pace stays far
below the 15 packets a second at which a switch with ARP inspection may shut the port.

An announcement grants nothing. If a pause lets one follow a takeover, the new owner's next round corrects it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

REFRESH_EVERY_S = 30.0  # between two rounds
REFRESHES_PER_S_MAX = 4  # for all clients together, so a round takes longer with more of them


async def refresh_addresses(
    served: Iterable[tuple[str, str]],
    owns: Callable[[str], bool],
    announce: Callable[[str], Awaitable[bool]],
) -> None:
    """Announce each address once. `served` yields session ids with addresses, and `announce` says if it has sent."""
    for session_id, address in served:
        if owns(session_id) and await announce(address):
            await asyncio.sleep(1 / REFRESHES_PER_S_MAX)
