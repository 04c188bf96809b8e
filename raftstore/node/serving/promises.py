"""Promises a program in another process that no other node will act for a session for a given time.

Such a program cannot call `owns()` before each packet, and receives no callbacks. The lease alone would not protect it,
because an owner may give a session away long before its lease expires. The node therefore keeps each promise by
waiting.

**Why no other node acts while a promise is valid.** The session was in the owned set when the promise was made, so
`raftstore/core/lease.py` lists every way in which it can get another owner.

- A takeover, a new process of this node, and a revival after another node has ended the session all wait until this
  node's lease expires. No promise extends beyond that, so a crash, a pause or a partition cannot break it.
- This process may release the session, freeze it, or end it. `Releaser.release` first takes the session out of the
  owned set, so that no further promise is made, and then waits for the last one. `ServingNode.submit` refuses any
  operation that has not waited.
- This process may leave, which ends its lease immediately. Before that it empties the owned set, and waits for all
  promises.

**Why no handle of this node is live meanwhile.** A handle would be a second server for the
session, and the promised program could not tell. So a handle is opened only when the session's promises have expired,
and the session gets no promise from the moment that a call waits for this until the handle is released. A previous
process's promises end with its lease, which every binding by this process waits for.

Promises are made and checked on the node's event loop, so none can be made between a check and the proposal or the
handle. The caller counts from before it sent its request, and gets a duration that is reduced by the maximum clock
drift. Neither a delayed response nor a slow clock can therefore let it act for longer than this node waits.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from raftstore.core.proposals import Answer, Request
from raftstore.node.requests.admission import Admission
from raftstore.protocol import ops
from raftstore.status import Ownership
from raftstore.types import Reason

PROMISED = Answer(
    True, Reason.NOT_RELEASED, detail="this node has just promised a program to keep the session; try again"
)

_NS_PER_MS = 1_000_000
_MILLION = 1_000_000


class Promises:
    """The promises of one process that may still be valid. For the node's event loop, unless noted otherwise."""

    def __init__(self, runtime: Admission) -> None:
        self._runtime = runtime
        # Ordered oldest first. An entry is removed at the latest when a promise is made more than PROMISE_MAX_MS after
        # it.
        self._until_ns: OrderedDict[str, int] = OrderedDict()
        self.withheld: set[str] = set()  # the sessions that get no promise, because a call is opening their handle
        self.has_handle: Callable[[str], bool] = lambda session_id: False
        self.is_unreleased: Callable[[str], bool] = lambda session_id: False  # whether a handle may still pass traffic

    async def make(self, session_id: str, epoch: int | None, for_ms: int) -> Ownership:
        """Promise the session for at most `for_ms`, if this node owns it, and under this epoch if one is given.

        A caller that wants to serve a handle's session is told that it has lost it. A monitor asks for no time.
        """
        owned_epoch = self._runtime.owned.epoch(session_id) if self._runtime.is_open else None
        owns = owned_epoch is not None and epoch in (None, owned_epoch)
        if for_ms and (session_id in self.withheld or self.has_handle(session_id)):
            owns = False
        is_promised = owns and not self.is_unreleased(session_id)
        return {"owns": owns, "epoch": owned_epoch, "valid_ms": self._keep_ms(session_id, for_ms) if is_promised else 0}

    def _keep_ms(self, session_id: str, for_ms: int) -> int:
        """Record a promise, and return how long a caller may rely on it."""
        runtime = self._runtime
        now_ns = runtime.clock.now_ns()
        until_ns = min(now_ns + for_ms * _NS_PER_MS, runtime.owned.ends_ns(session_id))
        if until_ns <= now_ns:
            return 0
        self._forget_ended(now_ns)
        self._until_ns[session_id] = max(until_ns, self._until_ns.get(session_id, 0))
        self._until_ns.move_to_end(session_id)
        drift_ppm = int(runtime.machine.params["max_clock_drift_ppm"])
        return (until_ns - now_ns) * (_MILLION - drift_ppm) // _MILLION // _NS_PER_MS

    def would_break(self, request: Request) -> bool:
        """Return whether the operation must not be proposed yet. From another thread the answer is only a hint.

        An operation that the cluster will reject anyway gives nothing away, and its caller should get the real reason.
        """
        runtime = self._runtime
        return runtime.clock.now_ns() < self._earliest_ns(request) and not runtime.core.replica.will_refuse(request)

    def is_running(self, session_id: str) -> bool:
        """Return whether a promise for this session has not expired yet."""
        return session_id in self._until_ns and self._runtime.clock.now_ns() < self._until_ns[session_id]

    async def outlast(self, session_id: str, until_ns: int) -> None:
        """Return when the promises for a withheld session have expired, or at `until_ns` if that is sooner."""
        await self._sleep_until(min(self._until_ns.get(session_id, 0), until_ns))

    async def wait_for(self, session_id: str) -> None:
        """Return when the session's promises have expired. It must be out of the owned set."""
        await self._sleep_until(self._until_ns.get(session_id, 0))

    async def wait_for_all(self) -> None:
        """Return when all promises have expired. The owned set must be empty."""
        await self._sleep_until(max(self._until_ns.values(), default=0))

    def _earliest_ns(self, request: Request) -> int:
        """Return the earliest time at which the operation may be proposed. A detach leaves the session on this node."""
        if not request.gives_up or request.op is ops.detach or request.session_id is None:
            return 0
        return self._until_ns.get(request.session_id, 0)

    async def _sleep_until(self, until_ns: int) -> None:
        while (left_ns := until_ns - self._runtime.clock.now_ns()) > 0:  # noqa: ASYNC110 - the loop's timers may be early
            await asyncio.sleep(left_ns / 1e9)

    def _forget_ended(self, now_ns: int) -> None:
        while self._until_ns and next(iter(self._until_ns.values())) <= now_ns:
            self._until_ns.popitem(last=False)
