"""The shutdown order of a gateway and its node, and how a gateway gives up while its node keeps voting.

When a node leaves gracefully, the others take over its clients immediately, without waiting for its lease to expire. So
no packet may pass here by then. The gate closes before the node proposes `leave`. Without a gate, the data path is
emptied first. A user-space gate needs both, because a thread may still hold a packet that it has already allowed. If
either step fails, the node does not propose `leave`.

A gateway may say farewell to its clients before all that, while its gate still follows the lease. That only stops
packets, and no later step relies on it.

A gateway that *resigns* closes its gate, and its node stops renewing the lease. To the cluster this looks like an
outage of that one node, so it is safe for the same reasons: the others wait for the lease to expire, and the gate
reopens only for a lease for which all lost clients have been removed (`deadline.py`). Only the kernel gate blocks
clients that remain in the data path, so any other kind of gateway has to stop instead.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from raftstore.errors import RaftstoreError
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.loops import Loops, Work
from raftstore.node.gateway_api import RELEASE_MAX_S, GatewayApi
from raftstore.system.moving_timeout import moving_timeout
from raftstore.system.tasks import shielded

log = logging.getLogger("raftstore.gateway")

PROGRESS_POLL_S = 0.1  # how often a stopping gateway without a kernel gate counts the clients in its data path


class Lifecycle:
    """Stops one gateway, either on request or because it has to give up.

    `empty` returns once no client's packets can pass. `close` is called after the node has stopped. `farewell`
    tells the clients to leave, in an orderly stop with a gate that is about to drop that message.
    `count_clients` shows the progress of an `empty` that takes several steps.
    """

    def __init__(
        self,
        store: GatewayApi,
        loops: Loops,
        deadline: GateDeadline,
        *,
        empty: Work,
        close: Work,
        farewell: Work | None = None,
        count_clients: Callable[[], int] = lambda: 0,
    ) -> None:
        self._store = store
        self._node = store.node
        self._loops = loops
        self._deadline = deadline
        self._empty = empty
        self._close = close
        self._farewell = farewell
        self._count_clients = count_clients
        self.is_stopping = False  # Once set, no client is installed and the deadline does not advance.
        self.failure = ""  # why the gateway has permanently given up
        self.keeps_vote = False  # whether the program wants it to resign rather than stop, where that is safe
        self.resignation: str | None = None  # why it has resigned. Meanwhile the deadline does not advance.
        self._has_failed = asyncio.Event()
        self._ending: asyncio.Task[None] | None = None

    @property
    def stops_behind_gate(self) -> bool:
        """Whether the gateway is stopping behind a closed kernel gate, so that any remaining clients are harmless."""
        return self.is_stopping and self._deadline.is_in_kernel

    @property
    def may_resign(self) -> bool:
        """Whether the gateway resigns when it has to give up. A node outside a cluster has no vote to keep."""
        return self.keeps_vote and self._deadline.wants_kernel_gate and self._store.is_member()

    def why_resigned(self) -> str | None:
        """Return why the gateway has resigned, or None."""
        why = self.resignation
        return why and f"the gateway has given up its lease, but keeps voting and retrying: {why}"

    @property
    def is_ending(self) -> bool:
        """Whether the gateway is about to stop. Unlike `is_stopping`, this includes the preceding drain."""
        return self._ending is not None

    async def stop(self, *, drain: bool) -> None:
        """Stop the gateway and its node. With `drain` the clients move to other gateways first."""
        if self._ending is None:
            self._ending = asyncio.get_running_loop().create_task(self._leave_gracefully(drain))
        await shielded(self._ending)

    def give_up(self, why: str) -> None:
        """Give up the lease, so that others can take over all clients. A gateway that may not resign stops instead."""
        if self.may_resign:
            self._resign(why)
        elif not self.failure:
            log.error("%s stops: %s", self._node.node_id, why)
            self.failure = why
            self._has_failed.set()
            self._ending = self._ending or asyncio.get_running_loop().create_task(self._shut_down())

    def _resign(self, why: str) -> None:
        if self.resignation is None:
            log.error("%s gives up its lease, but keeps voting: %s", self._node.node_id, why)
        self.resignation = why
        if self._deadline.gate is not None:
            self._deadline.gate.shut()
        self._store.withhold_lease(self.why_resigned())

    def resume(self) -> None:
        """Let the node request a lease again, because the cause of the resignation has cleared."""
        if self.resignation is not None:
            log.info("%s is requesting its lease again", self._node.node_id)
            self.resignation = None
            self._store.withhold_lease(None)

    async def wait_failed(self) -> str:
        """Wait until the gateway or its node has permanently stopped serving, and return the reason."""
        of_node = asyncio.ensure_future(self._node.wait_failed())
        own = asyncio.ensure_future(self._has_failed.wait())
        try:
            await asyncio.wait((of_node, own), return_when=asyncio.FIRST_COMPLETED)
            return self.failure or of_node.result()
        finally:
            of_node.cancel()
            own.cancel()

    async def _leave_gracefully(self, drain: bool) -> None:
        if drain:
            try:
                await self._store.drain_before_stop()
            except RaftstoreError as problem:
                log.warning("%s is stopping, but its clients did not move: %s", self._node.node_id, problem)
        with contextlib.suppress(RaftstoreError):  # Avoid an election while the gate is closed.
            await self._node.transfer_leadership()
        try:
            await self._say_farewell()
        finally:
            await self._shut_down()

    async def _say_farewell(self) -> None:
        if self._farewell is None or not self._deadline.has_gate or not self._node.lease_until_ns:
            return
        try:
            async with asyncio.timeout(RELEASE_MAX_S):
                await self._farewell()
        except (RaftstoreError, TimeoutError) as problem:
            log.warning("%s is stopping, but its clients may not have been told: %r", self._node.node_id, problem)

    async def _shut_down(self) -> None:
        self.is_stopping = True
        self._loops.cancel()
        try:
            if self._deadline.gate is not None:
                self._deadline.gate.shut()  # before the node leaves, because a release may hang
            if not self._deadline.is_in_kernel:
                await self._empty_while_it_shrinks()
            self._store.allow_leave()
        except Exception as problem:  # Whatever the error, packets may still be passing.
            log.warning("%s is stopping, but clients may be left in its data path: %r", self._node.node_id, problem)
        await self._node.stop()
        await self._close()

    async def _empty_while_it_shrinks(self) -> None:
        """Raises TimeoutError after a period of RELEASE_MAX_S in which no client has left the data path."""
        fewest = self._count_clients()
        end_s = asyncio.get_running_loop().time() + RELEASE_MAX_S

        def left_s() -> float:
            nonlocal fewest, end_s
            now_s = asyncio.get_running_loop().time()
            if (clients := self._count_clients()) < fewest:
                fewest, end_s = clients, now_s + RELEASE_MAX_S
            return min(end_s - now_s, PROGRESS_POLL_S)

        async with moving_timeout(left_s):
            await self._empty()
