"""Checks each move of the virtual IP that its holder chooses because of the clients' traffic.

- A trial needs a holder that has answered nobody for `QUIET_NS` since its announcement, and two clients that wait. One
  is enough if a probe fails. So a fault of a standby alone moves nothing.
- A return goes to the home. It needs a holder that has been as quiet, has a trouble, or whose probe is disputed.
- In calm runs the address comes to rest: no gateway is tried again, unless a client got an answer or a fault has begun
  or ended.

`service.py` checks that the address does move when that helps.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from jepsen_like.sim.virtual_time import MS
from jepsen_like.sim.world import World

QUIET_NS = 8_000 * MS
SEVERAL_CLIENTS = 2
SETTLED_NS = 30_000 * MS  # For so long after a fault or its end, the gateways' checks may still change.


class Grounds(NamedTuple):
    """What a holder could know when it made its choice."""

    home: str
    quiet_ns: int  # since its last answer or its announcement, whichever was later
    waiting: int  # how many clients have asked in vain or were never heard
    fails_probe: bool
    is_in_doubt: bool  # whether it has a trouble or a disputed probe

    def allow(self, to: str) -> bool:
        """Return whether the address may go to that gateway."""
        is_quiet = self.quiet_ns >= QUIET_NS
        if to == self.home:
            return is_quiet or self.is_in_doubt
        return is_quiet and self.waiting >= (1 if self.fails_probe else SEVERAL_CLIENTS)


class Choices:
    """The judge of all trials and returns in one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._allowed: set[tuple[str, int, str]] = set()  # the holder, its epoch, and the target
        self._tried_at: dict[str, int] = {}  # when a trial last led to each gateway, or away from it

    def judge(self, holder: str, epoch: int, to: str, grounds: Grounds) -> bool:
        """Judge a move that the holder is about to ask for, and return whether it is allowed."""
        world = self._world
        what = f"{holder} moves the address to {to} at {world.scheduler.now}"
        if not grounds.allow(to):
            world.violation("needless_move", f"{what}, but it has no cause: {grounds}")
            return False
        if to != grounds.home and self._is_tried(to):
            world.violation("back_and_forth", f"{what}, but nothing has changed since that one was tried")
            return False
        self._allowed.add((holder, epoch, to))
        return True

    def note_trial(self, holder: str, to: str) -> None:
        """Record a trial whose move has succeeded."""
        self._tried_at[holder] = self._tried_at[to] = self._world.scheduler.now

    def explains(self, event: dict[str, Any]) -> bool:
        """Return whether this hand-over of the address is a trial or a return that was allowed."""
        return (event["owner"], event["epoch"], event["detail"]) in self._allowed

    def _is_tried(self, node_id: str) -> bool:
        world, tried_at = self._world, self._tried_at.get(node_id)
        if tried_at is None or not world.plan.is_calm:
            return False
        changed_at = max((event["time"] for event in world.history if event["process"] == "nemesis"), default=0)
        answered_at = max(kernel.answered_at for kernel in world.kernels.all)
        return max(changed_at + SETTLED_NS, answered_at) < tried_at
