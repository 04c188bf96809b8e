"""An embedder's data path: state outside its process, such as WireGuard peers in the kernel.

A gateway carries a session from the moment it learns that the session is bound here until it releases the session or is
told to stop. It sees only results and callbacks. The state persists if its process is paused or killed, so a gate drops
all packets once the last known lease has expired.

No two gateways may carry the same session behind open gates. `DataPaths` checks this whenever one starts carrying it.
"""

from collections.abc import Callable

from jepsen_like.sim.machine.virtual_time import SimClock


class EmbedderGateway:
    """The state that one process has installed in its machine's data path. It outlives the process."""

    def __init__(
        self, paths: DataPaths, name: str, clock: SimClock, owns: Callable[[str, int], bool], lease: Callable[[], int]
    ) -> None:
        self._paths = paths
        self._name = name
        self._clock = clock
        self._owns = owns
        self._lease = lease
        self._until_ns = 0
        self.carried: dict[str, int] = {}  # sessions with their epochs
        paths.gateways[name] = self

    def __str__(self) -> str:
        return self._name

    @property
    def is_open(self) -> bool:
        return self._clock.now_ns() < self._until_ns

    def renew(self) -> None:
        """Move the gate's deadline to the end of the lease. If the gate has closed, drop lost sessions first."""
        until_ns = self._lease()
        if until_ns == self._until_ns:
            return
        was_open, self._until_ns = self.is_open, until_ns
        if not was_open and self.carried:
            self.carried = {s: epoch for s, epoch in self.carried.items() if self._owns(s, epoch)}
            for session_id in self.carried:
                self._paths.check(self, session_id)

    def begin(self, session_id: str, epoch: int) -> None:
        """Start carrying the session."""
        self.renew()
        self.carried[session_id] = epoch
        self._paths.check(self, session_id)

    def end(self, session_id: str, epoch: int) -> None:
        """Stop carrying the session, unless it was rebound in a later epoch."""
        if self.carried.get(session_id, epoch + 1) <= epoch:
            del self.carried[session_id]


class DataPaths:
    """The gateways of all processes, live or dead, whose state is still on their machine."""

    def __init__(self, violation: Callable[[str, str], None], now: Callable[[], int]) -> None:
        self.gateways: dict[str, EmbedderGateway] = {}
        self._violation = violation
        self._now = now

    def check(self, gateway: EmbedderGateway, session_id: str) -> None:
        """Report a violation if another gateway also carries the session."""
        if not gateway.is_open:
            return
        for other in self.gateways.values():
            if other is not gateway and session_id in other.carried and other.is_open:
                detail = f"{other} (epoch {other.carried[session_id]}) and {gateway} ({gateway.carried[session_id]})"
                self._violation("two_gateways", f"{session_id} is carried by {detail} at {self._now()}")

    def forget(self, node_id: str) -> None:
        """Discard the data path state of a machine that has lost power."""
        for name in [name for name in self.gateways if name.partition("/")[0] == node_id]:
            del self.gateways[name]
