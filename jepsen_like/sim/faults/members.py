"""Operators who change the cluster map under load: its members, their disks, and the shared settings.

Like `raftstore member` and `raftstore config set`, they contact any node and retry after a refusal. Two operators may
be active at the same time. A removed node either keeps running or returns later with its old disk. A replaced disk may
also return.

Operators know which disks are lost. They never request a membership whose surviving disks are not a majority, because
no cluster could survive that.
"""

from collections.abc import Callable
from random import Random

from jepsen_like.sim.cluster.process import SimMachine
from jepsen_like.sim.faults.operator import SPREAD_OPS, OperatorFaults, difference, other_values
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.plan import address_of
from raftstore.members import LEARNER, SHORT_LEASE, VOTER, WITNESS, ClusterMap, Member

MEMBERS_MAX = 7
MACHINES_MAX = 9  # including those of removed nodes
ASKS_MAX = 12  # how many times an operator retries one change
COMES_BACK_MS = 12_000  # a removed node or an old disk returns within this time
WORK = ("add", "add", "remove", "remove", "replace", "replace", "disk", "disk", "update", "promote")

Edit = Callable[[ClusterMap], ClusterMap | None]  # returns the desired map, or None if there is nothing left to do


def _nothing() -> None:
    """The callback for a change that needs no follow-up."""


class MemberFaults(OperatorFaults):
    """Operator changes to the cluster map."""

    def _settings(self, rng: Random, target: SimMachine) -> str | None:
        """Change several shared settings at once."""
        if self.world.config.is_sticky:
            return None  # Sticky nodes do not share a map.
        old, new = self.world.plan, other_values(self.world.plan, rng)
        settings = new.config().settings()
        if "short_lease_ms" in new.timing:  # A file omits it if it is 0.
            settings[SHORT_LEASE] = new.timing["short_lease_ms"]
        self._ask(rng, lambda now: now.with_settings(settings))
        self.rivals.spread(rng, SPREAD_OPS)
        return difference(old, new)

    def _member(self, rng: Random, target: SimMachine) -> str | None:
        """Have one or two operators change the membership or a member's disk."""
        if self.world.config.is_sticky:
            return None
        done = []
        for what in rng.sample(WORK, rng.choice((1, 1, 2))):
            done.append(f"{what}: {getattr(self, f'_{what}')(rng, target)}")
            target = rng.choice(self.world.machine_list)
        return ", ".join(done)

    # --- one change ------------------------------------------------------------------------------------------
    def _ask(self, rng: Random, edit: Edit, then: Callable[[], None] = _nothing, tries: int = ASKS_MAX) -> None:
        """Ask any member to change its current map, and retry while the change is refused."""
        able = [process for process in self.world.serving() if self.world.is_member(process.machine)]
        process = rng.choice(able) if able else None
        now = None if process is None else process.core.replica.machine.cluster_map
        if self.world.is_ending:
            return

        def again() -> None:
            if tries:
                self.world.later(rng.randint(20, 1_500) * MS, self._ask, rng, edit, then, tries - 1)

        if process is None or now is None:
            again()
            return
        wanted = edit(now)
        if wanted is None:
            then()
            return
        leader = self.world.leader()
        if leader is not None and wanted.member(leader.node_id) is None:
            self.world.steer(leader, leader.node.transfer_leadership)  # A leader cannot be removed.
            again()
            return
        answered = self.world.ask_for_members()

        def on_result(done: bool) -> None:
            answered()
            if done:
                then()
            else:
                again()

        self.world.steer(process, lambda: process.node.asked_by("operator").change_map(wanted), on_result)

    def _without(self, node_id: str) -> Edit:
        """Remove a node, unless the others could not serve or none of them could stay leader."""

        def edit(now: ClusterMap) -> ClusterMap | None:
            wanted = now.without_member(node_id)
            can_lead = any(member.votes and member.owns for member in wanted.members)
            if now.member(node_id) is None or not can_lead or not self.world.can_spare([], wanted):
                return None
            return wanted

        return edit

    def _with(self, node_id: str, role: str) -> Edit:
        def edit(now: ClusterMap) -> ClusterMap | None:
            if now.member(node_id) is not None or len(now.members) >= MEMBERS_MAX:
                return None
            return now.with_member(Member(node_id, address_of(node_id), role))

        return edit

    # --- operator tasks --------------------------------------------------------------------------------------
    def _add(self, rng: Random, target: SimMachine) -> str | None:
        """Add a new or previously removed node. Its machine may start before or after the change."""
        role = rng.choice((VOTER, VOTER, VOTER, LEARNER, WITNESS))
        newest = self.world.maps.newest
        if newest is None or (role == WITNESS and any(member.role == WITNESS for member in newest.members)):
            return None
        machine = self._free_machine(rng)
        if machine is None:
            return None
        self._ask(rng, self._with(machine.node_id, role))
        self.world.later(rng.choice((0, 300, 3_000)) * MS, self._start, machine)
        return f"{machine.node_id} as {role}"

    def _free_machine(self, rng: Random) -> SimMachine | None:
        """Return a machine whose node is not a member of the cluster."""
        world = self.world
        free = [machine for machine in world.machine_list if not world.is_member(machine)]
        if free and (rng.random() < 0.5 or len(world.machine_list) >= MACHINES_MAX):
            return rng.choice(free)
        if len(world.machine_list) >= MACHINES_MAX:
            return None
        machine = world.add_machine(f"n{len(world.machine_list) + 1}")
        machine.config = world.plan.config(world.node_ids)
        return machine

    def _start(self, machine: SimMachine) -> None:
        if not self.world.is_ending:
            self.world.start(machine)

    def _remove(self, rng: Random, target: SimMachine) -> str | None:
        """Remove a node that is running, isolated or down. It then keeps running, or returns later."""
        state = rng.choice(("runs", "runs", "is cut off", "is down"))
        if state == "is cut off":
            self._cut(rng, "member", target, self._both_ways([target.node_id], self._others(target)))
        elif state == "is down" and target.is_up:
            self.world.kill(target)
            self._until(rng, "member", target, lambda: self.world.start(target), rng.randint(500, COMES_BACK_MS))
        self._ask(rng, self._without(target.node_id), lambda: self._retire(rng, target))
        return f"{target.node_id}, which {state}"

    def _retire(self, rng: Random, machine: SimMachine) -> None:
        """Possibly stop a removed node, and start it again by mistake."""
        if rng.random() < 0.5 and machine.is_up and not self.world.is_member(machine):
            self.world.kill(machine)
            self._until(rng, "member", machine, lambda: self.world.start(machine), rng.randint(100, COMES_BACK_MS))

    def _replace(self, rng: Random, target: SimMachine) -> str | None:
        """Replace a running or dead node with another one."""
        machine = self._free_machine(rng)
        if machine is None:
            return None
        is_dead = rng.random() < 0.5
        if is_dead and target.is_up:
            target.lose_power(rng.random())
            self._until(rng, "member", target, lambda: self.world.start(target), rng.randint(3_000, COMES_BACK_MS))
        self.world.later(rng.randint(0, 500) * MS, self._start, machine)

        def remove() -> None:
            self._ask(rng, self._without(target.node_id), lambda: self._retire(rng, target))

        def added() -> None:
            self.world.later(0 if is_dead else rng.randint(100, 4_000) * MS, remove)

        self._ask(rng, self._with(machine.node_id, VOTER), added)
        return f"{target.node_id} by {machine.node_id}"

    def _disk(self, rng: Random, target: SimMachine) -> str | None:
        """Give a node an empty disk. Its old disk may return later."""
        if not self._exchange(rng, target):
            return None
        if rng.random() < 0.7:
            self.world.later(rng.randint(100, COMES_BACK_MS) * MS, self._exchange, rng, target)
        return target.node_id

    def _exchange(self, rng: Random, machine: SimMachine) -> bool:
        if self.world.is_ending or not self.world.may_damage(machine):
            return False
        machine.lose_power(rng.random())
        machine.exchange_disk()
        self._until(rng, "member", machine, lambda: self.world.start(machine), rng.randint(5, 2_000))
        return True

    def _update(self, rng: Random, target: SimMachine) -> str | None:
        """Change a member attribute that does not affect voting."""
        changed = rng.choice(({"weight": rng.randint(0, 9)}, {"address": f"127.0.0.1:{rng.randint(8_000, 9_000)}"}))

        def edit(now: ClusterMap) -> ClusterMap | None:
            found = now.member(target.node_id)
            wanted = None if found is None else found._replace(**changed)
            return None if wanted is None or wanted == found else now.with_member(wanted)

        self._ask(rng, edit)
        return f"{target.node_id} {changed}"

    def _promote(self, rng: Random, target: SimMachine) -> str | None:
        """Promote the learners to voters, one at a time."""

        def edit(now: ClusterMap) -> ClusterMap | None:
            learner = next((member for member in now.members if member.role == LEARNER), None)
            return None if learner is None else now.with_member(learner._replace(role=VOTER))

        self._ask(rng, edit)
        return "a learner"
