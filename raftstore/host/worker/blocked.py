"""Tells the node while a plain callback blocks the thread of all others, so that no hand-over ends a handle in vain.

The node cannot see that itself, because the worker answers each release when its time is over.
"""

import asyncio

from raftstore.host.callback_threads import CallbackThreads
from raftstore.host.worker.link import NodeLink

CHECK_EVERY_S = 0.25


def report_blocking(link: NodeLink, threads: CallbackThreads, was_blocked: bool = False) -> None:
    """Report each change for as long as the connection lasts. A node of 0.11.0 refuses that, which does no harm."""
    if not link.is_connected:
        return
    is_blocked = threads.is_blocked()
    if is_blocked != was_blocked:
        link.request({"op": "blocked", "is_blocked": is_blocked}, lambda _: None)
    asyncio.get_running_loop().call_later(CHECK_EVERY_S, report_blocking, link, threads, is_blocked)
