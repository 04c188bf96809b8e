"""Defects in how a cluster is restored. Each takes away a rule that docs/never-two.md gives for that."""

from __future__ import annotations

from typing import Any

from jepsen_like.sim import faults_restore
from jepsen_like.sim.defects import Defect, attribute, several
from raftstore.manage.backup import recovery
from raftstore.store.core.core import Core
from raftstore.store.ownership import nodes
from raftstore.store.ownership.machine import StateMachine
from raftstore.store.raft.hardened import HardenedSyncObj
from raftstore.store.storage.store import Store
from raftstore.store.transport import hello


def _no_former_leases(original: Any) -> Any:
    """Nodes of the restored cluster may own sessions at once, although former owners may still act."""

    def begin_again(former: StateMachine, cluster_map: Any, **more: Any) -> StateMachine:
        machine: StateMachine = original(former, cluster_map, **more)
        for node_id, node in machine.nodes.items():
            machine.nodes[node_id] = node._replace(lease_until_ms=0)
        return machine

    return begin_again


def _goes_on_counting(original: Any) -> Any:
    """Epochs and versions go on from the greatest one that was saved."""

    def begin_again(former: StateMachine, cluster_map: Any, *, wall_ms: int, **more: Any) -> StateMachine:
        return original(former, cluster_map, wall_ms=0, **more)  # type: ignore[no-any-return]

    return begin_again


def _leads_at_once(original: Any) -> Any:
    """A node with a restored backup leads at once, and does not wait for all others."""

    def make_directory(
        disk: Any, place: str, config: Any, node_id: str, found: Any, _: bool, *more: Any, **m: Any
    ) -> Any:
        return original(disk, place, config, node_id, found, True, *more, **m)

    return make_directory


def _all_of_one_cluster(original: Any) -> Any:
    """Every node that knows some cluster counts as one of the own cluster."""

    def peer_connected(self: Any, peer_id: str, store_id: int, cluster_id: str) -> None:
        original(self, peer_id, store_id, cluster_id and self.cluster_id)

    return peer_connected


RESTORE_MUTANTS: dict[str, Defect] = {
    # Without this rule, only the sessions that were saved are safe from a second owner.
    "joins-beside-former-owners": Defect(
        "A session that was not saved can be created again while its former owner still acts.",
        "dual_owner",
        attribute(nodes, "FORMER_CLUSTER", lambda _: -1),
    ),
    "audit-trail-overlaps": Defect(
        "Audit events of a restored cluster get numbers that the survivor's files hold already.",
        "audit",
        attribute(recovery, "read_events", lambda _: lambda directory, after, up_to, disk: ()),
    ),
    "former-owners-forgotten": Defect(
        "A restored cluster does not wait for the leases of the former one.",
        "dual_owner",
        attribute(recovery, "begin_again", _no_former_leases),
    ),
    "restored-numbers-go-on": Defect(
        "Epochs and versions go on from what was saved, although the former cluster went further.",
        "eras",
        attribute(recovery, "begin_again", _goes_on_counting),
    ),
    "restored-node-leads-alone": Defect(
        "A node with a restored backup leads before all others have joined it.",
        "leaders",
        attribute(faults_restore, "make_directory", _leads_at_once),
    ),
    "replaced-cluster-goes-on": Defect(
        "A node that has met the successor of its cluster goes on, and forms a majority with another former node.",
        "lost",
        attribute(Core, "replaced_by", lambda _: lambda self, peer_id: None),
    ),
    "replacement-forgotten": Defect(
        "A node that has met the successor of its cluster stops, but a restart makes it forget why.",
        "lost",
        attribute(Store, "mark_replaced", lambda _: lambda self, text: None),
    ),
    "former-cluster-let-in": Defect(
        "Nodes of the former cluster count as nodes of the restored one.",
        "node_failed",
        several(
            attribute(hello, "_other_cluster_id", lambda _: lambda hello, local, known: None),
            attribute(HardenedSyncObj, "peer_connected", _all_of_one_cluster),
        ),
    ),
}
