"""Puts together the parts behind a `Gateway`, and starts their loops."""

from __future__ import annotations

from raftstore.gateway.client_table import ClientTable
from raftstore.gateway.cluster_view import ClusterView
from raftstore.gateway.common import CommonParts
from raftstore.gateway.deadline import GateChoice
from raftstore.gateway.guard import GATE, Guard
from raftstore.gateway.health import DATA_PATH, Health
from raftstore.gateway.installed import DataPath, Installed
from raftstore.gateway.loops import COMPARE_S, GUARD_S
from raftstore.gateway.modes.mode import ModeMaker
from raftstore.gateway.reconciler import Reconciler
from raftstore.status import ClientStatus, GatewayStatus
from raftstore.store.node.node import Node

SHOWN_MAX = 1_000  # how many clients the status names


class GatewayParts:
    """All state of one `Gateway`."""

    def __init__(self, node: Node, data_path: DataPath, open_gate: GateChoice, make_mode: ModeMaker) -> None:
        self.data_path = data_path
        self.mode = mode = make_mode(self)
        self.common = CommonParts(node, open_gate, empty=self._release_all, close=self._close)
        self.table = ClientTable(node, self.common.view, mode.own_entries)
        self.cluster = ClusterView(node, self.common.view)
        self.installed = Installed(self.common, mode)
        self.health = Health(self.common, data_path, mode)
        self.reconciler = Reconciler(
            self.common, data_path, mode, self.table, self.installed, self.cluster, self.health
        )
        self.guard = Guard(self.common, self.table, self.installed, self.cluster, self.health, self.reconciler)
        node.on_release(self.reconciler.let_go)
        node.more_status = self._status

    async def start(self) -> None:
        """Begin to serve clients. The node must run."""
        await self.common.deadline.take_gate()
        self.common.deadline.inherit()
        await self.data_path.prepare()
        self.mode.start()
        self.reconciler.subscribe()
        loops = self.common.loops
        loops.repeat(GATE, self.guard.look, GUARD_S)
        self.common.view.on_lease(self.guard.note_lease)
        loops.repeat(DATA_PATH, self.reconciler.reconcile_all, COMPARE_S)
        loops.repeat("its health", self.reconciler.follow_health, GUARD_S)
        loops.repeat("its warnings", self.health.note_warnings, COMPARE_S)

    async def _release_all(self) -> None:
        await self.reconciler.release_all()

    async def _close(self) -> None:
        self.mode.close()
        await self.data_path.close()

    def _status(self) -> GatewayStatus:
        installed = self.installed.clients.copy()  # Another thread may ask.
        errors = list(self.common.loops.last_errors.copy().items())[-SHOWN_MAX:]
        served = {session_id: client.notes.copy() for session_id, client in list(installed.items())[-SHOWN_MAX:]}
        refused = {s: ClientStatus(problem=why) for s, why in errors if s not in installed and self.common.node.owns(s)}
        clients = {s: told for s, told in (served | refused).items() if s not in self.mode.own_entries}
        return {
            "clients": clients,
            "waits_for": self.table.waits_for,
            "warnings": self.health.warnings,
            **self.mode.status(),
        }
