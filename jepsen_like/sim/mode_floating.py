"""Gateways in the mode `floating` behind a cloud, and the checks of that mode's rules.

- Only the owner of the address asks the cloud for it.
- A gateway fetches a client, or begins to serve one, only while it holds the address and has announced it.
- No gateway gives a client away by itself, not even in a drain. It passes the address on after two failed attempts in a
  row, unless one has succeeded before.
- In calm runs, a takeover gives each client to the owner of the address.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Hashable, Iterable
from typing import Any

from jepsen_like.sim.attaches import Attaches
from jepsen_like.sim.cloud import Cloud
from jepsen_like.sim.modes import FetchingGateway, ModeWatch
from jepsen_like.sim.process import Process
from jepsen_like.sim.world import World
from raftstore.gateway.modes.floating import Floating
from raftstore.gateway_names import ADDRESS
from raftstore.types import Session

FAILURES_TO_PASS_ON = 2


class FloatingGateway(FetchingGateway):
    """A gateway whose announcements are requests to the cloud."""

    def __init__(self, watch: FloatingWatch, process: Process) -> None:
        super().__init__(watch, process, lambda context: Floating(context, self._announce))
        self._cloud = watch.cloud
        self._failures = watch.failures
        self._announced_epoch = 0
        self._announced_by: object = None  # the task that has succeeded. After an outage another one begins anew.

    async def _announce(self, epoch: int) -> None:
        if not self.node.owns(ADDRESS, epoch):
            self.violation("without_address", f"announces the address, which it does not own under epoch {epoch}")
        is_first = asyncio.current_task() is not self._announced_by
        try:
            await self._cloud.request(self.process.node_id)
        except BaseException:  # It may have been cancelled, because it has taken too long.
            self._failures[self.process.node_id, epoch] += is_first
            raise
        self._announced_epoch = epoch
        self._announced_by = asyncio.current_task()

    def _holds_address(self) -> bool:
        return self.node.owned_epoch(ADDRESS) == self._announced_epoch

    async def carry(self, session: Session, entry: bytes) -> None:
        if not self._holds_address():
            self.violation("without_address", f"begins to serve {session.session_id} without an announced address")
        await super().carry(session, entry)

    def judge_fetch(self, session_id: str) -> None:
        if not self._holds_address():
            self.violation("without_address", f"fetches {session_id} without an announced address")

    def due_clients(self) -> Iterable[str]:
        return self.clients if self._holds_address() else ()


class FloatingWatch(ModeWatch):
    """The cloud, and the judge of the gateways behind it."""

    def __init__(self, world: World, attaches: Attaches) -> None:
        self.cloud = Cloud(world)
        super().__init__(world, attaches, self.cloud.route)
        self.failures: Counter[tuple[str, int]] = Counter()  # before the first success, by node and epoch
        self.holder: str | None = None  # the owner of the address, by the last event

    def make_gateway(self, process: Process) -> FetchingGateway:
        return FloatingGateway(self, process)

    def choice_for(self, entry: bytes) -> tuple[str | None, Hashable]:
        leader = self.world.leader()
        record = None if leader is None else leader.core.replica.machine.sessions.get(ADDRESS)
        return (None, object()) if record is None else (record.owner, record.epoch)

    def can_reach(self, node_id: str) -> bool:
        """Only in calm runs does a cloud answer within a bound."""
        return self.world.plan.is_calm and (node_id not in self.cloud.refused or self.cloud.at == node_id)

    def explains_move(self, event: dict[str, Any]) -> bool:
        return event["session_id"] == ADDRESS and self.failures[event["owner"], event["epoch"]] >= FAILURES_TO_PASS_ON

    def judge(self, event: dict[str, Any]) -> None:
        session_id, owner, world = event["session_id"], event["owner"], self.world
        what = f"{session_id} ({event['reason']}, owner {owner}) at {world.scheduler.now}"
        if session_id == ADDRESS:
            self.holder = owner
        elif event["event"] == "Frozen" and event["reason"] == "DRAIN":
            world.violation("drain", f"a drain pushes {what}, and does not wait until it is fetched")
        elif event["event"] == "Frozen" and event["asked_by"] is None:
            world.violation("needless_move", f"a gateway gives away {what}, although nobody has fetched it")
        elif event["reason"] == "AUTOMATIC_FAILOVER" and world.plan.is_calm and owner != self.holder:
            world.violation("detour", f"a takeover moves {what}, but the address belongs to {self.holder}")
