"""The one deadline of a call, which ends it on time even if the node's event loop does not run.

While the loop runs, the call enforces its own timeout, and knows best what has happened. It may then also wait for
`on_release`.
"""

import asyncio
from collections.abc import Callable, Coroutine

from raftstore.errors import OutcomeUnknown, Unavailable
from raftstore.host.arguments import ANSWER_GRACE_MS
from raftstore.node.calls.node_api import NodeApi
from raftstore.system.bridge import BridgeCall
from raftstore.types import Reason

TIMER_SLACK_MS = 4  # how long before the deadline a wait can time out, because timeouts and timers are rounded

_NS_PER_MS = 1_000_000


class NodeSilentError(Exception):
    """The call has timed out, and the node's event loop is not running."""


class CallTime:
    """The time that one call may take, counted from its start in the caller's thread. Any thread may use it.

    Raises InvalidArgument for a wrong timeout, and Unavailable if the node is not running.
    """

    __slots__ = ("_node", "_now_ns", "_timer", "timeout_ms", "until_ns")

    def __init__(self, node: NodeApi, timeout_ms: int | None, default_ms: Callable[[], int]) -> None:
        if timeout_ms is not None:
            node._requests.timeout_ms.validate(timeout_ms)
        self._node = node
        self._now_ns = node._opened().clock.now_ns
        self._timer: asyncio.TimerHandle | None = None  # on the caller's loop, while it waits for another thread
        self.timeout_ms = timeout_ms or default_ms()
        self.until_ns = self._now_ns() + self.timeout_ms * _NS_PER_MS

    @property
    def left_ms(self) -> int:
        """The remaining time as a timeout for a step: at least 1, and rounded up, so that it does not end early."""
        return max(1, -((self._now_ns() - self.until_ns) // _NS_PER_MS))

    @property
    def passed_ns(self) -> int:
        """How long the call has taken so far."""
        return self._now_ns() - self.until_ns + self.timeout_ms * _NS_PER_MS

    @property
    def is_over(self) -> bool:
        """Whether the call has timed out."""
        return self._now_ns() >= self.until_ns

    @property
    def is_nearly_over(self) -> bool:
        """Whether a wait may have hit the call's own deadline, which says nothing about the quorum."""
        return self.left_ms <= TIMER_SLACK_MS

    def watch_silence(self, give_up: Callable[[NodeSilentError], object]) -> None:
        """Call `give_up` on this loop if the call has timed out, and the node's loop does not run."""
        wait_s = (self.left_ms + ANSWER_GRACE_MS) / 1_000
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._check_silence, give_up)

    def _check_silence(self, give_up: Callable[[NodeSilentError], object]) -> None:
        node = self._node
        if self._now_ns() - node._runtime.core.last_tick_ns >= ANSWER_GRACE_MS * _NS_PER_MS:
            give_up(NodeSilentError(f"{node.node_id} has not answered, because its event loop is blocked"))
        else:
            self.watch_silence(give_up)

    def stop_watching(self) -> None:
        """Undo `watch_silence`."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def read[T](self, work: Coroutine[object, None, T]) -> T:
        """Run a read on the node's loop. Raises Unavailable if the node does not answer."""
        try:
            return await self._run(work)
        except NodeSilentError as silence:
            raise Unavailable(Reason.OVERLOADED, str(silence)) from None

    async def write[T](self, work: Coroutine[object, None, T], session_id: str) -> T:
        """Run a write on the node's loop. Raises OutcomeUnknown if the node does not answer."""
        try:
            return await self._run(work)
        except NodeSilentError as silence:
            raise OutcomeUnknown(self._node._runtime.op_id(0), session_id=session_id, detail=str(silence)) from None

    async def _run[T](self, work: Coroutine[object, None, T]) -> T:
        bridge = self._node._bridge
        if asyncio.get_running_loop() is bridge.loop:
            return await work
        call = BridgeCall(bridge, work)
        self.watch_silence(call.give_up)
        try:
            return await call.run()
        finally:
            self.stop_watching()
