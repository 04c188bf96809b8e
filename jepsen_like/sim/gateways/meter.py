"""Measures whether a simulated kernel's clients get responses, as the WireGuard gateway does with byte counters."""

from jepsen_like.sim.machine.kernel import Kernel
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.gateway.traffic import Traffic

ASKS_AFTER_NS = 5_000 * MS  # A client counts as asking once it has sent data for this long with no response,
ASKS_FOR_NS = 10_000 * MS  # and for this long after its last packet.


class Meter:
    """The readings of one gateway process."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._answered_at = kernel.answered_at
        self.traffic = Traffic()
        self.waiting: set[str] = set()  # clients that have asked or were never heard from since the last response

    def read(self, now_ns: int) -> None:
        """Take a reading. `now_ns` is on the machine's clock."""
        kernel, answered_ns = self._kernel, self.traffic.answered_ns
        if self._answered_at != kernel.answered_at:
            self._answered_at = kernel.answered_at
            answered_ns = now_ns
            self.waiting.clear()
        asking = [
            session_id
            for session_id, (first_at, last_at) in kernel.unanswered.items()
            if last_at >= first_at + ASKS_AFTER_NS and kernel.now() < last_at + ASKS_FOR_NS
        ]
        self.waiting.update(asking, kernel.peers.keys() - kernel.heard.keys())
        self.traffic = Traffic(now_ns, answered_ns, asking)
