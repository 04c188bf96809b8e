"""The order in which a gateway and its node stop.

When a node says goodbye, the others take its clients over at once, and do not wait for its lease. So no packet may pass
here by then. The gate shuts before the node says goodbye. Without a gate the data path is emptied first. A gate in
user space needs both, because a thread may still hold a packet that it has allowed. If either fails, the node says no
goodbye.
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
        self.failure = ""  # why the gateway has given up
        self._has_failed = asyncio.Event()
        self._ending: asyncio.Task[None] | None = None

    @property
    def stops_behind_gate(self) -> bool:
        """Whether the gateway stops behind the kernel's gate. That is shut, so clients that stay do no harm."""
        return self.is_stopping and self._deadline.is_in_kernel

    async def stop(self, *, drain: bool) -> None:
        """Stop the gateway and its node. With `drain` the clients move to other gateways first."""
        if self._ending is None:
            self._ending = asyncio.get_running_loop().create_task(self._leave_gracefully(drain))
        await asyncio.shield(self._ending)

    def give_up(self, why: str) -> None:
        """Stop and give up the lease, so that others can take all clients over."""
        if not self.failure:
            log.error("%s stops: %s", self._node.node_id, why)
            self.failure = why
            self._has_failed.set()
            self._ending = self._ending or asyncio.get_running_loop().create_task(self._shut_down())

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
