"""Operators who revoke user and node certificates in the cluster map, and undo revocations.

A node whose certificate is revoked is isolated until it gets a new one.
"""

from random import Random

from jepsen_like.sim.cluster.process import SimMachine
from jepsen_like.sim.faults.members import MemberFaults
from jepsen_like.sim.machine.virtual_time import MS, WALL_EPOCH_MS
from raftstore.members import REVOKED, ClusterMap

PEOPLE = ("bob", "carol")
RENEWED_AFTER_MS = (500, 3_000, 8_000)


class CertificateFaults(MemberFaults):
    """Operator changes to the revocations."""

    def _revoke(self, rng: Random, target: SimMachine) -> str | None:
        """Revoke the certificates of one user and up to two nodes. Later, change the map again."""
        nodes = rng.sample(self.world.node_ids, min(rng.randint(0, 2), len(self.world.node_ids)))
        names = [rng.choice(PEOPLE), *nodes]
        before_s = (WALL_EPOCH_MS + self.world.scheduler.now // MS) // 1_000

        def edit(now: ClusterMap) -> ClusterMap | None:
            later = {name: before_s for name in names if now.revoked.get(name, 0) < before_s}
            return now.with_revoked({**now.revoked, **later}) if later else None

        def revoked() -> None:
            self.world.reached["revocation"] += 1
            for node_id in nodes:
                self._shut_out(rng, self.world.machines[node_id], before_s)
            self.world.later(rng.randint(0, 3_000) * MS, rng.choice((self._take_back, self._change_unaware)), rng)

        self._ask(rng, edit, revoked)
        return ", ".join(names)

    def _shut_out(self, rng: Random, machine: SimMachine, before_s: int) -> None:
        """Make the others reject this node until it has a new certificate."""
        if self.world.is_ending:
            return
        let_in = self.world.network.block(self._both_ways([machine.node_id], self._others(machine)))
        self.world.note_reach()

        def renew() -> None:
            self.world.certificates.renew(machine.node_id, before_s)
            let_in()

        self._until(rng, "revoke", machine, renew, rng.choice(RENEWED_AFTER_MS))

    def _take_back(self, rng: Random) -> None:
        """Undo the revocation of one user."""
        name = rng.choice(PEOPLE)

        def edit(now: ClusterMap) -> ClusterMap | None:
            if name not in now.revoked:
                return None
            self.world.certificates.forgotten.add((name, now.revoked[name]))
            return now.with_revoked({other: before_s for other, before_s in now.revoked.items() if other != name})

        self._ask(rng, edit)

    def _change_unaware(self, rng: Random) -> None:
        """Change a weight with a program that is unaware of revocations and sends a map without them."""

        def edit(now: ClusterMap) -> ClusterMap:
            member = rng.choice(now.members)
            wanted = now.with_member(member._replace(weight=member.weight + 1))
            return wanted._replace(settings=tuple(pair for pair in wanted.settings if pair[0] != REVOKED))

        self._ask(rng, edit)
