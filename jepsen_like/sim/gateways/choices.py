"""Checks each move of the virtual IP that its holder initiates based on client traffic.

- A trial requires that the holder has answered no client for `QUIET_NS` since its announcement, and that two clients
  are waiting. One is enough if a probe fails. A fault that affects only a standby therefore moves nothing.
- A return goes to the home gateway. It requires that the holder has been quiet for just as long, is unhealthy, or has a
  disputed probe.
- In calm runs the virtual IP settles: no gateway is tried twice unless a client was answered or a fault started or
  ended in between.

`service.py` checks that the virtual IP does move when that would help.
"""

from typing import Any, NamedTuple

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.virtual_time import MS

QUIET_NS = 8_000 * MS
SEVERAL_CLIENTS = 2
SETTLED_NS = 30_000 * MS  # Health checks may still change for this long after a fault starts or ends.


class Grounds(NamedTuple):
    """What a holder could know when it made its choice."""

    home: str
    quiet_ns: int  # time since its last answer or its announcement, whichever was later
    waiting: int  # the number of clients that got no answer or were never heard from
    fails_probe: bool
    is_in_doubt: bool  # whether it is unhealthy or has a disputed probe

    def allow(self, to: str) -> bool:
        """Return whether the virtual IP may move to gateway `to`."""
        is_quiet = self.quiet_ns >= QUIET_NS
        if to == self.home:
            return is_quiet or self.is_in_doubt
        return is_quiet and self.waiting >= (1 if self.fails_probe else SEVERAL_CLIENTS)


class Choices:
    """Checks all trials and returns in one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._allowed: set[tuple[str, int, str]] = set()  # the holder, its epoch, and the target
        self._tried_at: dict[str, int] = {}  # when a trial last moved the address to or from each gateway

    def judge(self, holder: str, epoch: int, to: str, grounds: Grounds) -> bool:
        """Check a move that the holder is about to request, and return whether it is allowed."""
        world = self._world
        what = f"{holder} moves the virtual IP to {to} at {world.scheduler.now}"
        if not grounds.allow(to):
            world.violation("needless_move", f"{what}, but it has no cause: {grounds}")
            return False
        if to != grounds.home and self._is_tried(to):
            world.violation("back_and_forth", f"{what}, but nothing has changed since that gateway was tried")
            return False
        self._allowed.add((holder, epoch, to))
        return True

    def note_trial(self, holder: str, to: str) -> None:
        """Record a trial whose move succeeded."""
        self._tried_at[holder] = self._tried_at[to] = self._world.scheduler.now

    def explains(self, event: dict[str, Any]) -> bool:
        """Return whether this handover of the virtual IP is an allowed trial or return."""
        return (event["owner"], event["epoch"], event["detail"]) in self._allowed

    def _is_tried(self, node_id: str) -> bool:
        world, tried_at = self._world, self._tried_at.get(node_id)
        if tried_at is None or not world.plan.is_calm:
            return False
        changed_at = max((event["time"] for event in world.history if event["process"] == "nemesis"), default=0)
        answered_at = max(kernel.answered_at for kernel in world.kernels.all)
        return max(changed_at + SETTLED_NS, answered_at) < tried_at
