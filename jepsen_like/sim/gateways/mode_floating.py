"""Gateways in the `floating` mode behind a cloud, and the checks for that mode.

- Only the owner of the virtual IP requests it from the cloud.
- A gateway fetches a client, or starts serving one, only while it holds the virtual IP and has announced it. The last
  announcer does not have to wait for the announcement. Neither does a holder that has failed twice and found no gateway
  to pass the virtual IP to, but it fetches no client from the last announcer.
- A gateway records itself as the last announcer only after its announcement has succeeded.
- No gateway hands a client over on its own initiative, even during a drain. It passes the virtual IP on after two
  consecutive failed attempts or one timeout, unless an earlier one succeeded. `choices.py` checks its other moves.
- A warm standby passes probes only while its lease lasts, and holds no client keys. It initiates handshakes only
  through an open gate. `machine/kernel.py` checks that its clients pass nowhere else when the gate opens.
- In calm runs, a standby that has been undisturbed for `WARM_MAX_NS` has exactly the clients in the table.
- In calm runs, a takeover assigns each client to the owner of the virtual IP.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.gateways.choices import Choices, Grounds
from jepsen_like.sim.gateways.cloud import Cloud
from jepsen_like.sim.gateways.meter import Meter
from jepsen_like.sim.gateways.modes import FetchingGateway, ModeWatch
from jepsen_like.sim.machine.kernel import address_of
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.gateway.data_path import WarmClient, WarmPath
from raftstore.gateway.modes.announcement import USUAL_SCHEDULE
from raftstore.gateway.modes.choice import Memory
from raftstore.gateway.modes.floating import Floating
from raftstore.gateway.modes.mode import ModeContext
from raftstore.gateway.traffic import Traffic
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE
from raftstore.types import Session

FAILURES_TO_PASS_ON = 2
TIMER_SLACK_S = 0.001
WARM_MAX_NS = 3_000 * MS  # covers one poll interval and a few kernel changes


class FloatingGateway(FetchingGateway):
    """A gateway that announces by sending requests to the cloud. If it has a gate, it is a warm standby."""

    def __init__(self, watch: FloatingWatch, process: Process) -> None:
        super().__init__(watch, process, self._make_mode)
        self._cloud = watch.cloud
        self._failures = watch.failures
        self._choices = watch.choices
        self._meter = Meter(self._kernel)
        self._grounds: Grounds | None = None  # as of its last change to the virtual IP's stored memory
        self._attempted_epoch = 0
        self._stranded_epoch = 0
        self._announced_epoch = 0
        self._announced_ns = 0  # the first success in that epoch
        self._announced_by: object = None  # the task that succeeded; after an outage a new one starts over
        self._to_call: Mapping[str, str] = {}
        self._longest_lease_ns = 0
        self._kernel.reveal_warm()  # A new process cannot know that an earlier one left these clients warm.

    def _make_mode(self, context: ModeContext) -> Floating:
        self._context = context
        watched = replace(context, move=self._move, set_value=self._set_value, pass_on=self._pass_on)
        return Floating(watched, self._announce)

    # --- the virtual IP --------------------------------------------------------------------------------------
    async def _announce(self, epoch: int) -> None:
        self._attempted_epoch = epoch
        if not self.node.owns(ADDRESS, epoch):
            self.violation("without_address", f"announces the virtual IP, which it does not own in epoch {epoch}")
        is_first = asyncio.current_task() is not self._announced_by
        late_s = asyncio.get_running_loop().time() + USUAL_SCHEDULE.timeout_s - TIMER_SLACK_S
        try:
            await self._cloud.request(self.process.node_id)
        except BaseException:  # It may have been cancelled after a timeout.
            has_timed_out = self.process.loop.time() >= late_s
            self._failures[self.process.node_id, epoch] += is_first * (FAILURES_TO_PASS_ON if has_timed_out else 1)
            raise
        if self._announced_epoch != epoch:
            self._announced_ns = self.process.loop.clock()
        self._announced_epoch = epoch
        self._announced_by = asyncio.current_task()

    async def _pass_on(self, session: Session) -> bool:
        is_passed_on = await self._context.pass_on(session)
        if not is_passed_on and self._failures[self.process.node_id, session.epoch] >= FAILURES_TO_PASS_ON:
            self._stranded_epoch = session.epoch
        return is_passed_on

    async def _set_value(self, session: Session, value: bytes) -> Session:
        announcer = Memory.decode(value).announcer
        is_true = announcer == self.process.node_id and session.epoch == self._announced_epoch
        if announcer != Memory.decode(session.value).announcer and not is_true:
            self.violation("without_address", f"records {announcer!r} as the last announcer of the virtual IP")
        self._grounds = self._find_grounds()
        return await self._context.set_value(session, value)

    async def _move(self, session: Session, to: str) -> None:
        """Check a move against the grounds from before it was stored, since a client may be answered meanwhile."""
        grounds = self._grounds or self._find_grounds()
        self._grounds = None
        if not self._choices.judge(self.process.node_id, session.epoch, to, grounds):
            return  # The run ends now, which would leave the release coroutine unstarted.
        await self._context.move(session, to)
        if to != grounds.home:
            self._choices.note_trial(self.process.node_id, to)

    def _find_grounds(self) -> Grounds:
        traffic = self._meter.traffic
        return Grounds(
            home=self._memory().home,
            quiet_ns=traffic.read_ns - max(traffic.answered_ns, self._announced_ns),
            waiting=len(self._meter.waiting),
            fails_probe=self._fails_probe or self.is_disputed(),
            is_in_doubt=self.engine.health.trouble is not None or self.is_disputed(),
        )

    def _memory(self) -> Memory:
        record = self.process.core.replica.machine.sessions.get(ADDRESS)
        return Memory.decode(None if record is None else record.value)

    def _is_reached(self) -> bool:
        """Whether the gateway holds the virtual IP and may assume that the network delivers to it."""
        epoch = self.node.owned_epoch(ADDRESS)
        return epoch == self._announced_epoch or (epoch is not None and self._memory().announcer == self.node.node_id)

    def _is_stranded(self) -> bool:
        return self.node.owned_epoch(ADDRESS) == self._stranded_epoch and bool(self._memory().announcer)

    def _may_serve(self) -> bool:
        return self._is_reached() or self._is_stranded()

    # --- the clients -----------------------------------------------------------------------------------------
    async def endpoints(self) -> Mapping[str, str | None]:
        found = await super().endpoints()
        self._meter.read(self.process.loop.clock())
        return found

    def traffic(self) -> Traffic | None:
        return self._meter.traffic if self._world.plan.measures_traffic else None

    async def carry(self, session: Session, entry: bytes) -> None:
        if not self._may_serve():
            self.violation("without_address", f"starts serving {session.session_id} without an announced virtual IP")
        await super().carry(session, entry)

    def judge_fetch(self, session_id: str) -> None:
        if not self._may_serve():
            self.violation("without_address", f"fetches {session_id} without an announced virtual IP")
        elif not self._is_reached() and self.engine.store.owner_of(session_id) == self._memory().announcer:
            self.violation("without_address", f"fetches {session_id} from the last announcer")

    def due_clients(self) -> Iterable[str]:
        is_announcing = self.node.owned_epoch(ADDRESS) == self._attempted_epoch
        return self.clients if is_announcing and self._is_reached() else ()

    # --- the warm standby ------------------------------------------------------------------------------------
    def warm_path(self) -> WarmPath:
        return self

    async def warm(self, clients: Mapping[str, WarmClient]) -> Collection[str]:
        """Add warm clients. As with a real program, the change takes effect before the call returns or fails."""
        taken = [s for s, client in clients.items() if not self._kernel.refuses(address_of(client.entry))]
        for session_id in taken:
            entry = clients[session_id].entry
            if entry in self._device.peers:
                self.violation("standby", f"keeps the keys of {session_id}, which it does not serve")
            self._kernel.add_warm(session_id, entry)
        await self._kernel.work()
        return taken

    async def cool(self, session_ids: Collection[str]) -> None:
        await self._kernel.work()
        for session_id in session_ids:
            self._kernel.warm.pop(session_id, None)

    def damaged(self) -> Collection[str]:
        return ()

    def switch(self, staying: Mapping[str, str]) -> None:
        if staying and not self._may_serve():
            self.violation("without_address", "starts serving its warm clients without an announced virtual IP")
        self._kernel.reveal_warm()
        self._to_call = staying

    def call(self) -> None:
        if not self._kernel.is_open:
            self.violation("standby", "sends handshake initiations through a closed gate")
        for session_id, remote in self._to_call.items():
            if (entry := self._kernel.peers.get(session_id)) is not None:
                self._tunnels.carry(self._device, session_id, entry, None if remote == NOWHERE.remote else remote)

    def pass_probes_until(self, until_ns: int) -> None:
        self._longest_lease_ns = max(self._longest_lease_ns, self.node.lease_until_ns, self._kernel.value)
        if until_ns > self._longest_lease_ns:
            self.violation("standby", f"passes probes until {until_ns}, after its lease expires")
        self._kernel.probes_until_ns = until_ns

    def wrong_warm_clients(self) -> list[str]:
        """Return the clients that a standby is missing or has with an outdated entry."""
        kernel = self._kernel
        if not kernel.has_gate or kernel.peers or self.engine.store.owner_of(ADDRESS) in (None, self.node.node_id):
            return []
        clients = ((s, entry) for s, entry in self.clients.items() if s != ADDRESS)
        wanted = {(s, entry) for s, entry in clients if not kernel.refuses(address_of(entry))}
        return sorted(f"{session_id} ({entry.decode()})" for session_id, entry in wanted ^ kernel.warm.items())


class FloatingWatch(ModeWatch):
    """Runs the cloud and checks the gateways behind it."""

    def __init__(self, world: World) -> None:
        self.cloud = Cloud(world)
        super().__init__(world, self.cloud.route)
        self.failures: Counter[tuple[str, int]] = Counter()  # before the first success, by node and epoch
        self.choices = Choices(world)
        self.holder: str | None = None  # the owner of the virtual IP as of the last event
        self._wrong_since: dict[tuple[str, str], int] = {}  # by process and client

    def make_gateway(self, process: Process) -> FetchingGateway:
        return FloatingGateway(self, process)

    def _poll(self) -> None:
        super()._poll()
        world, now = self.world, self.world.scheduler.now
        previous, self._wrong_since = self._wrong_since, {}
        for process in world.serving() if world.plan.is_calm else ():
            gateway, kernel = process.served, process.machine.kernel
            is_undisturbed = process.is_serving and process.has_lease and kernel.troubled_at is None
            if is_undisturbed and isinstance(gateway, FloatingGateway):
                for client in gateway.wrong_warm_clients():
                    self._wrong_since[process.name, client] = since = previous.get((process.name, client), now)
                    if now > since + WARM_MAX_NS:
                        gateway.violation("standby", f"is a standby that has been wrong about {client} since {since}")

    def choice_for(self, entry: bytes) -> tuple[str | None, Hashable]:
        leader = self.world.leader()
        record = None if leader is None else leader.core.replica.machine.sessions.get(ADDRESS)
        return (None, object()) if record is None else (record.owner, record.epoch)

    def can_reach(self, node_id: str) -> bool:
        """Whether the virtual IP can be routed to the node. The cloud's response time is bounded only in calm runs."""
        return self.world.plan.is_calm and (node_id not in self.cloud.refused or self.cloud.at == node_id)

    def explains_move(self, event: dict[str, Any]) -> bool:
        if event["session_id"] != ADDRESS:
            return False
        return self.failures[event["owner"], event["epoch"]] >= FAILURES_TO_PASS_ON or self.choices.explains(event)

    def judge(self, event: dict[str, Any]) -> None:
        session_id, owner, world = event["session_id"], event["owner"], self.world
        what = f"{session_id} ({event['reason']}, owner {owner}) at {world.scheduler.now}"
        if session_id == ADDRESS:
            self.holder = owner
        elif event["event"] == "Frozen" and event["reason"] == "DRAIN":
            world.violation("drain", f"a drain pushes {what} instead of waiting for a fetch")
        elif event["event"] == "Frozen" and event["asked_by"] is None:
            world.violation("needless_move", f"a gateway gives away {what}, although it was not fetched")
        elif event["reason"] == "AUTOMATIC_FAILOVER" and world.plan.is_calm and owner != self.holder:
            world.violation("detour", f"a takeover moves {what}, but the virtual IP belongs to {self.holder}")
