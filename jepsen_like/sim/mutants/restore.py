"""Defects in cluster restore. Each removes one of the restore rules in docs/concepts/special-cases.md."""

from typing import Any

from jepsen_like.sim.faults import restore as faults_restore
from jepsen_like.sim.patching import Defect, attribute, several
from raftstore.core import core
from raftstore.core.core import Core
from raftstore.manage.backup import recovery
from raftstore.ownership import nodes
from raftstore.ownership.machine import StateMachine
from raftstore.raft.node import HardenedSyncObj
from raftstore.storage.store import Store
from raftstore.transport import hello


def _no_previous_leases(original: Any) -> Any:
    """Nodes of the restored cluster may own sessions immediately, while previous owners may still be active."""

    def begin_again(former: StateMachine, cluster_map: Any, **more: Any) -> StateMachine:
        machine: StateMachine = original(former, cluster_map, **more)
        for node_id, node in machine.nodes.items():
            machine.nodes[node_id] = node._replace(lease_until_ms=0)
        return machine

    return begin_again


def _continues_counting(original: Any) -> Any:
    """Epochs and versions continue from the highest saved value."""

    def begin_again(former: StateMachine, cluster_map: Any, *, wall_ms: int, **more: Any) -> StateMachine:
        return original(former, cluster_map, wall_ms=0, **more)  # type: ignore[no-any-return]

    return begin_again


def _repeats_event_numbers(original: Any) -> Any:
    """Audit events continue from the saved number."""

    def begin_again(former: StateMachine, cluster_map: Any, **more: Any) -> StateMachine:
        machine: StateMachine = original(former, cluster_map, **more)
        machine.event_seq = former.event_seq
        return machine

    return begin_again


def _leads_at_once(original: Any) -> Any:
    """A node with a restored backup becomes leader immediately, without waiting for all the others."""

    def make_directory(
        disk: Any, place: str, config: Any, node_id: str, found: Any, _: bool, *more: Any, **m: Any
    ) -> Any:
        return original(disk, place, config, node_id, found, True, *more, **m)

    return make_directory


def _all_of_one_cluster(original: Any) -> Any:
    """Any node that has a cluster id is treated as a member of this cluster."""

    def peer_connected(self: Any, peer_id: str, store_id: int, cluster_id: str) -> None:
        original(self, peer_id, store_id, cluster_id and self.cluster_id)

    return peer_connected


RESTORE_MUTANTS: dict[str, Defect] = {
    # Without this rule, only the saved sessions are protected from a second owner.
    "joins-beside-former-owners": Defect(
        "A session that was not saved can be recreated while its previous owner is still active.",
        "dual_owner",
        attribute(nodes, "FORMER_CLUSTER", lambda _: -1),
    ),
    "audit-trail-overlaps": Defect(
        "A restored cluster reuses log indexes that are already in the survivor's audit files.",
        "audit",
        attribute(recovery, "read_events", lambda _: lambda directory, after, up_to, disk: ()),
    ),
    "former-owners-forgotten": Defect(
        "A restored cluster does not wait for the leases of the previous one.",
        "dual_owner",
        attribute(recovery, "begin_again", _no_previous_leases),
    ),
    "restored-numbers-go-on": Defect(
        "Epochs and versions continue from the saved values, although the previous cluster went further.",
        "eras",
        attribute(recovery, "begin_again", _continues_counting),
    ),
    "restored-events-repeat": Defect(
        "Audit events continue from the saved number, so a reader that got further skips the restore.",
        "eras",
        attribute(recovery, "begin_again", _repeats_event_numbers),
    ),
    "restored-node-leads-alone": Defect(
        "A node with a restored backup becomes leader before all the others have joined it.",
        "leaders",
        attribute(faults_restore, "make_directory", _leads_at_once),
    ),
    "replaced-cluster-goes-on": Defect(
        "A node that has contacted its cluster's successor keeps running, and forms a majority with another old node.",
        "lost",
        attribute(Core, "replaced_by", lambda _: lambda self, peer_id: None),
    ),
    "replacement-forgotten": Defect(
        "A node that has contacted its cluster's successor stops, but forgets why after a restart.",
        "lost",
        attribute(Store, "mark_replaced", lambda _: lambda self, text: None),
    ),
    "commits-not-proven": Defect(
        "After a restart, a node lets a majority that was started from old copies overwrite its committed entries.",
        "forgotten",
        attribute(core, "proven_commit", lambda _: lambda journal, audited: 0),
    ),
    "commits-overestimated": Defect(
        "After a restart, a node takes one entry too many for committed.",
        "proven_commit",
        attribute(
            core,
            "proven_commit",
            lambda original: lambda journal, audited: min(original(journal, audited) + 1, journal.last_index),
        ),
    ),
    "forgotten-commits-not-marked": Defect(
        "A node stops because its cluster has forgotten committed entries, but tries again after a restart.",
        "forgotten",
        attribute(Store, "mark_forgotten", lambda _: lambda self, text: None),
    ),
    "former-cluster-let-in": Defect(
        "Nodes of the previous cluster are accepted as nodes of the restored one.",
        "node_failed",
        several(
            attribute(hello, "_other_cluster_id", lambda _: lambda hello, local, known: None),
            attribute(HardenedSyncObj, "peer_connected", _all_of_one_cluster),
        ),
    ),
}
