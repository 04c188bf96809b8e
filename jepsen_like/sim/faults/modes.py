"""Faults of the client-facing network and of the clients, in the `floating` and `balanced` modes.

In calm runs these are scenes. In other runs they occur alongside all the other faults.
"""

from collections.abc import Callable
from random import Random

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.gateway import NEWCOMERS, GatewayFaults
from jepsen_like.sim.faults.machine import SHORT_BYTES
from jepsen_like.sim.gateways.mode_balanced import BalancedWatch
from jepsen_like.sim.gateways.mode_floating import FloatingWatch
from jepsen_like.sim.gateways.tunnels import Client, Habit
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.protocol.gateway_names import ADDRESS

AGAIN_MS = (300, 3_000)  # the delay before the network changes again
SILENCE_MS = 9_000
SETTLED_MS = 2_000  # Once a client has been served this long, the cluster knows its endpoint.
OFF_MS = 6_000
FOR_GOOD_MS = 10**8  # Such a fault lasts until the run ends.
REFUSED_MS = 12_000
ENDS_ADDRESS = 0.15  # probability that an operator terminates the virtual IP's session instead of moving it
FORGED_BURSTS = 20
FORGE_EVERY_MS = 200
SICK_MS = 13_000
STUCK_MS = 3_000


class ModeFaults(GatewayFaults):
    """Faults of the network in front of the gateways, and of their clients."""

    @property
    def _floating(self) -> FloatingWatch:
        assert isinstance(self._mode, FloatingWatch)
        return self._mode

    @property
    def _balanced(self) -> BalancedWatch:
        assert isinstance(self._mode, BalancedWatch)
        return self._mode

    def _some_clients(self, rng: Random, share: float) -> list[Client]:
        """Return a random share of the clients that are sending."""
        assert self._mode is not None
        clients = self._mode.tunnels.clients.values()
        return [client for client in clients if client.habit is Habit.TALKS and rng.random() < share]

    def _change_habit(self, rng: Random, target: SimMachine, clients: list[Client], habit: Habit, ms: float) -> None:
        def talk_again() -> None:
            for client in clients:
                client.habit = Habit.TALKS

        for client in clients:
            client.habit = habit
            client.served_since = None
        self._until(rng, "silence", target, talk_again, ms)

    def _unless_ending(self, do: Callable[..., object], *args: object) -> None:
        if not self.world.is_ending:
            do(*args)

    # --- in both modes ---------------------------------------------------------------------------------------
    def _silence(self, rng: Random, target: SimMachine) -> str | None:
        """All clients are powered off for a while, and an operator moves them in the meantime."""
        clients = self._some_clients(rng, 1.0)
        self._change_habit(rng, target, clients, Habit.IS_OFF, SILENCE_MS)
        if isinstance(self._mode, FloatingWatch):
            self._move_address(rng)
        elif self._busiest() and self.world.plan.is_calm:
            self._begin_drain(rng, self._busiest()[0])
        return f"{len(clients)} clients"

    def _roaming(self, rng: Random, target: SimMachine) -> str | None:
        """Some clients change their endpoints."""
        assert self._mode is not None
        clients = self._some_clients(rng, 0.4)
        for client in clients:
            self._mode.tunnels.roam(client)
        return f"{len(clients)} clients"

    def _blackout(self, rng: Random, target: SimMachine) -> str | None:
        """The busiest gateway loses power. Some clients only listen from now on, so no packet reveals their location.

        In the last scene of a run, the machine stays off if the others can replace it. If they are all drained, nothing
        happens: the sessions would expire, and the listeners' endpoints would be lost with them.
        """
        if len(self._busiest()) < len(self.world.machine_list):
            return None
        busiest, *others = self._busiest()
        if others and all(process.is_drained for process in others):
            return None
        lost = busiest.machine
        settled_at = self.world.scheduler.now - SETTLED_MS * MS
        clients = [one for one in self._some_clients(rng, 0.5) if one.served_since and one.served_since < settled_at]
        self._change_habit(rng, lost, clients, Habit.LISTENS, FOR_GOOD_MS)
        lost.lose_power(1.0)
        is_last = self.world.plan.faults[-1].kind == "blackout"
        stays_off = is_last and lost.kernel.has_gate and not self._is_one_short() and not self._is_one_refused()
        return self._until(rng, "blackout", lost, lambda: self.world.start(lost), FOR_GOOD_MS if stays_off else OFF_MS)

    def _is_one_refused(self) -> bool:
        return isinstance(self._mode, FloatingWatch) and bool(self._mode.cloud.refused)

    # --- floating --------------------------------------------------------------------------------------------
    def _moves(self, rng: Random, target: SimMachine) -> str | None:
        """An operator moves the virtual IP twice in quick succession."""
        self._move_address(rng)
        self.world.later(rng.randint(*AGAIN_MS) * MS, self._unless_ending, self._move_address, rng)
        return "twice"

    def _move_address(self, rng: Random, to: str | None = None) -> None:
        process = self.rivals.load.any_node(rng)
        holder = self._floating.holder
        if holder is not None and process is not None:
            to = to or rng.choice(self._others(self.world.machines[holder]))
            is_ended = not self.world.plan.is_calm and rng.random() < ENDS_ADDRESS
            owner = self.world.running(holder) or process
            self.world.steer(owner, lambda: _change_address(owner, None if is_ended else to))

    def _late_request(self, rng: Random, target: SimMachine) -> str | None:
        """A delayed request from a gateway that does not hold the virtual IP takes effect."""
        holder = self._floating.holder
        if holder is None:
            return None
        node_id = rng.choice(self._others(self.world.machines[holder]))
        self._floating.cloud.move(node_id)
        return f"of {node_id}"

    def _refused_holder(self, rng: Random, target: SimMachine) -> str | None:
        """The cloud rejects the holder's repeat announcements for a while. The virtual IP stays where it is."""
        holder, refused = self._floating.holder, self._floating.cloud.refused
        if holder is None or refused:
            return None
        refused.add(holder)
        return self._until(rng, "refused_holder", self.world.machines[holder], refused.clear, REFUSED_MS)

    def _refused_for_good(self, rng: Random, target: SimMachine) -> str | None:
        """The cloud rejects one gateway until the end of the run, and an operator moves the virtual IP there."""
        holder, refused = self._floating.holder, self._floating.cloud.refused
        if holder is None or refused:
            return None
        machine = self.world.machines[rng.choice(self._others(self.world.machines[holder]))]
        refused.add(machine.node_id)
        self._move_address(rng, machine.node_id)
        if self.world.plan.is_calm:
            self.world.later(1_000 * MS, self._clients.add, NEWCOMERS)
        self._until(rng, "refused_for_good", machine, refused.clear, FOR_GOOD_MS)
        return machine.node_id

    # --- balanced --------------------------------------------------------------------------------------------
    def _rehash(self, rng: Random, target: SimMachine) -> str | None:
        """The balancer redistributes all clients twice in quick succession."""
        balancer = self._balanced.balancer
        balancer.rehash()
        self.world.later(rng.randint(*AGAIN_MS) * MS, self._unless_ending, balancer.rehash)
        return "twice"

    def _strangers(self, rng: Random, target: SimMachine) -> str | None:
        """Attackers send forged packets and replayed handshake initiations directly to all gateways."""
        clients = self._some_clients(rng, 0.7)
        for burst in range(FORGED_BURSTS):
            self.world.later(burst * FORGE_EVERY_MS * MS, self._unless_ending, self._forge, rng, clients)
        return f"{len(clients)} clients"

    def _forge(self, rng: Random, clients: list[Client]) -> None:
        tunnels = self._balanced.tunnels
        for device in tunnels.devices():
            for client in clients:
                rng.choice((tunnels.forge, tunnels.replay))(device, client)

    def _sick(self, rng: Random, target: SimMachine) -> str | None:
        """A disk is low on space for longer than a proof is valid. New clients arrive before the balancer notices."""
        if self._is_one_short():
            return None
        balancer, disk = self._balanced.balancer, target.disk
        disk.reported_free = SHORT_BYTES
        balancer.is_stuck = True
        self._until(rng, "sick", target, lambda: setattr(balancer, "is_stuck", False), STUCK_MS)
        if self.world.plan.is_calm:
            self.world.later(STUCK_MS // 2 * MS, self._clients.add, NEWCOMERS)
        return self._until(rng, "sick", target, lambda: setattr(disk, "reported_free", None), SICK_MS)


async def _change_address(process: Process, to: str | None) -> None:
    """Move the virtual IP's session to node `to`, or terminate it if `to` is None."""
    node = process.node.asked_by("operator")
    version = (await node.get(ADDRESS)).state_version
    if to is None:
        await node.terminate(ADDRESS, expected_version=version, operator=True)
    else:
        await node.migrate(ADDRESS, expected_version=version, to=to)
