"""The order in which a gateway and its node stop, and how a gateway gives up while its node goes on voting.

When a node says goodbye, the others take its clients over at once, and do not wait for its lease. So no packet may pass
here by then. The gate shuts before the node says goodbye. Without a gate the data path is emptied first. A gate in
user space needs both, because a thread may still hold a packet that it has allowed. If either fails, the node says no
goodbye.

A gateway that *resigns* shuts its gate, and its node renews the lease no more. For the cluster that is an outage of
this node alone, so it is safe for the same reasons: others wait until the lease has ended, and the gate opens again
only for a lease for which all lost clients have left (`deadline.py`). Only the kernel's gate stops the clients that
stay behind it. Every other gateway has to stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging

from raftstore.errors import RaftstoreError
from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.loops import Loops, Work
from raftstore.store.gateway_api import RELEASE_MAX_S, GatewayApi

log = logging.getLogger("raftstore.gateway")


class Lifecycle:
    """Stops one gateway, because somebody asks for it or because it has to give up.

    `empty` returns when no packet of anybody passes any more. `close` is called when the node has stopped.
    """

    def __init__(self, store: GatewayApi, loops: Loops, deadline: GateDeadline, *, empty: Work, close: Work) -> None:
        self._store = store
        self._node = store.node
        self._loops = loops
        self._deadline = deadline
        self._empty = empty
        self._close = close
        self.is_stopping = False  # From then on no client is installed, and the deadline does not move.
        self.failure = ""  # why the gateway has given up for good
        self.keeps_vote = False  # whether the program wants it to resign, and not to stop, where that is safe
        self.resignation: str | None = None  # why it has resigned. Meanwhile the deadline does not move.
        self._has_failed = asyncio.Event()
        self._ending: asyncio.Task[None] | None = None

    @property
    def stops_behind_gate(self) -> bool:
        """Whether the gateway stops behind the kernel's gate. That is shut, so clients that stay do no harm."""
        return self.is_stopping and self._deadline.is_in_kernel

    @property
    def may_resign(self) -> bool:
        """Whether the gateway resigns when it has to give up. A node that belongs to no cluster has no vote to keep."""
        return self.keeps_vote and self._deadline.wants_kernel_gate and self._store.is_member()

    def why_resigned(self) -> str | None:
        """Return a sentence while the gateway has resigned, or None."""
        why = self.resignation
        return why and f"the gateway has given up its lease, goes on voting and keeps trying: {why}"

    @property
    def is_ending(self) -> bool:
        """Whether the gateway is about to stop. Unlike `is_stopping`, this includes the drain before that."""
        return self._ending is not None

    async def stop(self, *, drain: bool) -> None:
        """Stop the gateway and its node. With `drain` the clients move to other gateways first."""
        if self._ending is None:
            self._ending = asyncio.get_running_loop().create_task(self._leave_gracefully(drain))
        await asyncio.shield(self._ending)

    def give_up(self, why: str) -> None:
        """Give up the lease, so that others can take all clients over. A gateway that may not resign stops for that."""
        if self.may_resign:
            self._resign(why)
        elif not self.failure:
            log.error("%s stops: %s", self._node.node_id, why)
            self.failure = why
            self._has_failed.set()
            self._ending = self._ending or asyncio.get_running_loop().create_task(self._shut_down())

    def _resign(self, why: str) -> None:
        if self.resignation is None:
            log.error("%s gives up its lease, and goes on voting: %s", self._node.node_id, why)
        self.resignation = why
        if self._deadline.gate is not None:
            self._deadline.gate.shut()
        self._store.withhold_lease(self.why_resigned())

    def resume(self) -> None:
        """Let the node ask for a lease again, because the cause of a resignation has passed."""
        if self.resignation is not None:
            log.info("%s asks for its lease again", self._node.node_id)
            self.resignation = None
            self._store.withhold_lease(None)

    async def wait_failed(self) -> str:
        """Return when the gateway or its node has stopped serving for good, and say why."""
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
                log.warning("%s stops, but its clients did not move: %s", self._node.node_id, problem)
        with contextlib.suppress(RaftstoreError):  # While the gate is shut, nobody should have to wait for an election.
            await self._node.transfer_leadership()
        await self._shut_down()

    async def _shut_down(self) -> None:
        self.is_stopping = True
        self._loops.cancel()
        try:
            if self._deadline.gate is not None:
                self._deadline.gate.shut()  # before the node says goodbye, because a release may hang
            if not self._deadline.is_in_kernel:
                async with asyncio.timeout(RELEASE_MAX_S):
                    await self._empty()
            self._store.allow_goodbye()
        except Exception as problem:  # Whatever it is, packets may go on to pass.
            log.warning("%s stops, but clients may be left in its data path: %r", self._node.node_id, problem)
        await self._node.stop()
        await self._close()
