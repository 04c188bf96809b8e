"""Defects in the rule that health chooses between gateways. They need `--workload gateway` and their mode."""

from __future__ import annotations

from typing import Any

from jepsen_like.sim.defects import Defect, attribute
from raftstore.config.tables import BALANCED, FLOATING, SHARED
from raftstore.gateway.health import DATA_PATH, DataPathHealth, GatewayHealth, Trouble
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.modes.floating import Announcement
from raftstore.gateway.reconciler import Reconciler
from raftstore.store.gateway_api import Fitness


async def _answers_unchecked(self: Any) -> bool:
    """A gateway says that it is healthy by what it has found before the question."""
    return True


def _fails_the_check(original: Any) -> Any:
    """A gateway in trouble tells the balancer so, also if no other one is fitter."""
    return lambda self: original(self) or (self.trouble and self.trouble.why)


def _waits_for_the_data_path(original: Any) -> Any:
    """Sessions are neither renewed nor bound again while the data path fails."""

    async def reconcile_all(self: Any) -> None:
        if DATA_PATH not in self._loops.last_errors:
            await original(self)

    return reconcile_all


def _counts_half_as_foreign(original: Any) -> Any:
    """A client whose installation has failed holds the gate back, until the failing data path has released it."""

    async def install(self: Any, session: Any, entry: bytes) -> None:
        try:
            await original(self, session, entry)
        finally:
            client = self._installed.clients.get(session.session_id)
            if client is not None and client.is_half_done:
                self._installed._void(client)

    return install


_OF_SHARED: dict[str, Defect] = {
    "old-report-believed": Defect(
        "A gateway says that it is fitter, and has not checked itself anew.",
        "needless_move",
        attribute(DataPathHealth, "examine", lambda _: _answers_unchecked),
    ),
    "all-troubles-rank-alike": Defect(
        "A gateway whose check fails is no better than one without a link.",
        "unserved",
        attribute(Trouble, "of", lambda _: lambda problem: Trouble(problem, Fitness.UNABLE)),
    ),
    "sessions-wait-for-the-data-path": Defect(
        "Sessions are not renewed while the data path fails.",
        "needless_end",
        attribute(Reconciler, "reconcile_all", _waits_for_the_data_path),
    ),
    "half-a-client-shuts-the-gate": Defect(
        "A client whose installation has failed holds the gate back for all.",
        "unserved",
        attribute(Reconciler, "_install", _counts_half_as_foreign),
    ),
    "giving-up-costs-the-vote": Defect(
        "A gateway that gives up stops its node.",
        "node_failed",
        attribute(Lifecycle, "may_resign", lambda _: False),
    ),
    "resigned-for-good": Defect(
        "A gateway that has given up never asks for a lease again.",
        "liveness",
        attribute(Lifecycle, "resume", lambda _: lambda self: None),
    ),
    "busy-counts-as-hung": Defect(
        "Finished changes do not count as answers of the data path.",
        "unhealthy",
        attribute(DataPathHealth, "note_progress", lambda _: lambda self: None),
    ),
}
_OF_BALANCED: dict[str, Defect] = {
    "last-gateway-takes-nobody": Defect(
        "An unhealthy gateway fetches nobody, although none is fitter.",
        "unserved",
        attribute(
            GatewayHealth, "takes_clients", lambda original: lambda self: original(self) and self.trouble is None
        ),
    ),
    "last-gateway-fails-the-check": Defect(
        "An unhealthy gateway answers the balancer with 503, although none is fitter.",
        "unserved",
        attribute(GatewayHealth, "why_not_serving", _fails_the_check),
    ),
}
_OF_FLOATING: dict[str, Defect] = {
    "outage-forgets-the-announcement": Defect(
        "After an outage the holder needs the cloud again before it takes a client.",
        "unserved",
        attribute(Announcement, "continue_from", lambda _: lambda self, former: None),
    ),
}
HEALTH_MUTANTS = _OF_SHARED | _OF_BALANCED | _OF_FLOATING
MODE_OF_HEALTH = (
    dict.fromkeys(_OF_SHARED, SHARED) | dict.fromkeys(_OF_BALANCED, BALANCED) | dict.fromkeys(_OF_FLOATING, FLOATING)
)
