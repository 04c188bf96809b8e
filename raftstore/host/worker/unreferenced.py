"""Tells the node which handles the worker's program no longer references, so that the node stops renewing them."""

import asyncio

from raftstore.host.references import is_referenced_elsewhere
from raftstore.host.worker.held import HeldHandles
from raftstore.host.worker.link import NodeLink

CHECK_EVERY_S = 0.25
CHECKS_MAX = 256  # How many handles it checks at a time. A round through 100,000 takes 100 s.


class UnreferencedHandles:
    """Checks the handles in rounds, for as long as the connection lasts. Used only on the connection's loop."""

    def __init__(self, link: NodeLink, held: HeldHandles) -> None:
        self._link = link
        self._held = held
        self._unchecked: list[tuple[NodeLink, int]] = []  # what is left of this round

    def check_soon(self) -> None:
        """Schedule the next few checks."""
        asyncio.get_running_loop().call_later(CHECK_EVERY_S, self._check)

    def _check(self) -> None:
        if not self._link.is_connected:
            return
        self.check_soon()
        self._unchecked = self._unchecked or self._held.keys()
        for _ in range(min(CHECKS_MAX, len(self._unchecked))):
            held = self._held.served(*self._unchecked.pop())
            if held is not None and held.is_referenced and not is_referenced_elsewhere(held):
                held.is_referenced = False
                held.link.request({"op": "unreferenced", "handle": held.number}, lambda _: None)
