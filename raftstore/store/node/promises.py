"""Promises to a program in another process that no other node acts for a session for some milliseconds.

Such a program cannot ask `owns()` before each packet, and it hears no callback. The lease alone would not protect it,
because an owner may give a session away long before its lease ends. So the node keeps each promise by waiting.

**Why nobody else acts while a promise runs.** The session was on the list of `Owned` when the promise was made, so
`raftstore/store/core/lease.py` names all ways to another owner.

- A takeover, a new process of this node, and a new beginning after somebody else has ended the session all wait for the
  end of this node's lease. No promise reaches beyond that. So a crash, a pause and a partition do not break it.
- This process may freeze the session for a transfer, or end it. `Releases.give_up` first takes the session off the
  list, so that no further promise is made, and then waits for the last one. `Runtime.submit` refuses what has not.
  `Releases.give_up_at_once` leaves out each session with a promise that still runs.
- This process may leave, which ends its lease at once. Before that it empties the list, and waits for all promises.

Promises are made and looked up on the node's event loop, so none comes between a look and the proposal. The caller
counts from before it has sent its request, and gets a time that is shorter by the largest drift of the clocks. So
neither a delay of the answer nor a slow clock lets it act for longer than this node waits.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING

from raftstore import ops
from raftstore.status import Ownership
from raftstore.store.core.proposals import Answer, Request
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.runtime import Runtime

PROMISED = Answer(
    True, Reason.NOT_RELEASED, detail="a program has just been told that this node keeps the session, so try again"
)

_NS_PER_MS = 1_000_000
_MILLION = 1_000_000


class Promises:
    """The promises of one process that may still run. For the node's event loop, unless a method says otherwise."""

    def __init__(self, node: Runtime) -> None:
        self._node = node
        # The newest come last. An entry goes when a promise is made more than PROMISE_MAX_MS after it, or sooner.
        self._until_ns: OrderedDict[str, int] = OrderedDict()

    async def make(self, session_id: str, epoch: int | None, for_ms: int) -> Ownership:
        """Promise the session for at most `for_ms`, if this node owns it, and under this epoch if one is given."""
        owned_epoch = self._node.owned.epoch(session_id) if self._node.is_open else None
        owns = owned_epoch is not None and epoch in (None, owned_epoch)
        return {"owns": owns, "epoch": owned_epoch, "valid_ms": self._keep_ms(session_id, for_ms) if owns else 0}

    def _keep_ms(self, session_id: str, for_ms: int) -> int:
        """Note a promise, and return for how long a caller may rely on it."""
        node = self._node
        now_ns = node.clock.now_ns()
        until_ns = min(now_ns + for_ms * _NS_PER_MS, node.owned.ends_ns(session_id))
        if until_ns <= now_ns:
            return 0
        self._forget_ended(now_ns)
        self._until_ns[session_id] = max(until_ns, self._until_ns.get(session_id, 0))
        self._until_ns.move_to_end(session_id)
        drift_ppm = int(node.machine.params["max_clock_drift_ppm"])
        return (until_ns - now_ns) * (_MILLION - drift_ppm) // _MILLION // _NS_PER_MS

    def would_break(self, request: Request) -> bool:
        """Return whether the operation must not be proposed yet. From another thread the answer is only a hint.

        One that the cluster will refuse in any case gives nothing away, and its caller should hear the real reason.
        """
        node = self._node
        return node.clock.now_ns() < self._earliest_ns(request) and not node.core.replica.will_refuse(request)

    def is_running(self, session_id: str) -> bool:
        """Return whether a promise for this session has not ended yet."""
        return session_id in self._until_ns and self._node.clock.now_ns() < self._until_ns[session_id]

    async def wait_for(self, request: Request) -> None:
        """Return when the operation breaks no promise. Its session must be off the list."""
        await self._sleep_until(self._earliest_ns(request))

    async def wait_for_all(self) -> None:
        """Return when no promise runs any more. The list must be empty."""
        await self._sleep_until(max(self._until_ns.values(), default=0))

    def _earliest_ns(self, request: Request) -> int:
        """Return from when on the operation may be proposed. A detach leaves the session with this node."""
        if not request.gives_up or request.op is ops.detach or request.session_id is None:
            return 0
        return self._until_ns.get(request.session_id, 0)

    async def _sleep_until(self, until_ns: int) -> None:
        while (left_ns := until_ns - self._node.clock.now_ns()) > 0:  # noqa: ASYNC110 - the loop's timers may be early
            await asyncio.sleep(left_ns / 1e9)

    def _forget_ended(self, now_ns: int) -> None:
        while self._until_ns and next(iter(self._until_ns.values())) <= now_ns:
            self._until_ns.popitem(last=False)
