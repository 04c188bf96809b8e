"""Defects in the rule that health chooses between gateways. They need `--workload gateway` and their mode."""

from __future__ import annotations

from typing import Any

from jepsen_like.sim.defects import Defect, attribute, several
from raftstore.config.tables import BALANCED, FLOATING, SHARED
from raftstore.gateway import evidence
from raftstore.gateway.evidence import ClientEvidence
from raftstore.gateway.health import DATA_PATH, DataPathHealth, GatewayHealth, Trouble
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.modes import choice
from raftstore.gateway.modes.announcement import Announcement
from raftstore.gateway.modes.balanced import Balanced
from raftstore.gateway.modes.chooser import Chooser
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


def _overlooks_the_probe(original: Any) -> Any:
    """A gateway that hears its clients offers itself for further ones, although its probe fails."""
    return lambda self: (trouble := original(self)) and trouble._replace(lowest_rank=Fitness.HEALTHY)


def _ranks_all_as_unable(original: Any) -> Any:
    """Any failed check but a probe makes a gateway unable."""
    return lambda fault, is_heard: original(
        fault if fault.is_way_in else fault._replace(rank=Fitness.UNABLE), is_heard=is_heard
    )


def _excuses_all(original: Any) -> Any:
    """Each fault counts as one of the way in."""
    return lambda fault, is_heard: original(fault._replace(is_way_in=True), is_heard=is_heard)


def _blames_itself(original: Any) -> Any:
    """A disputed probe counts as the gateway's own fault."""
    disputed = Trouble("a probe is disputed", Fitness.DOUBTFUL)
    return lambda self: original(self) or (disputed if self._data_path.is_disputed() else None)


def _forgets_the_trials(original: Any) -> Any:
    """Each trial is the first one of a round that need not wait."""
    return lambda situation, memory: original(
        situation, memory._replace(home="", tried=(), rounds=choice.MoveBackoff())
    )


_FORGETS_THE_ANNOUNCER = attribute(Chooser, "announcer", lambda _: lambda self: "")

_OF_SHARED: dict[str, Defect] = {
    "heard-client-excuses-all": Defect(
        "A gateway that forwards nothing keeps its clients, because it hears them.",
        "unserved",
        attribute(Trouble, "of", _excuses_all),
    ),
    "silence-moves-again": Defect(
        "Silence moves clients that it has moved before.",
        "back_and_forth",
        attribute(evidence, "has_no_answer", lambda _: lambda binding: False),
    ),
    "heard-for-ever": Defect(
        "Clients that were heard once stay at a gateway whose probe fails.",
        "unserved",
        attribute(ClientEvidence, "is_heard", lambda _: lambda self: True),
    ),
    "failed-probe-keeps-the-rank": Defect(
        "A gateway whose probe fails is as good a place for further clients as the others.",
        "probe",
        attribute(DataPathHealth, "find_trouble", _overlooks_the_probe),
    ),
    "old-report-believed": Defect(
        "A gateway says that it is fitter, and has not checked itself anew.",
        "needless_move",
        attribute(DataPathHealth, "examine", lambda _: _answers_unchecked),
    ),
    "all-troubles-rank-alike": Defect(
        "A gateway whose check fails is no better than one without a link.",
        "unserved",
        attribute(Trouble, "of", _ranks_all_as_unable),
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
    "probe-outweighs-clients": Defect(
        "A failed probe takes clients from a gateway that hears them.",
        "probe",
        attribute(ClientEvidence, "is_heard", lambda _: lambda self: False),
    ),
    "silence-is-unhealthy": Defect(
        "A gateway takes itself for cut off, although the balancer may still send the answers elsewhere.",
        "unhealthy",
        attribute(Balanced, "detour_ns", lambda _: 0),
    ),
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
    "deaf-holder-is-healthy": Defect(
        "A holder that measures no traffic keeps the virtual IP, although no client answers.",
        "unserved",
        attribute(ClientEvidence, "why_cut_off", lambda _: lambda self: None),
    ),
    "mark-of-the-address-ignored": Defect(
        "Without measured traffic, silence moves the virtual IP again, although no client has answered since.",
        "back_and_forth",
        attribute(ClientEvidence, "may_move", lambda _: lambda self, session: True),
    ),
    "outage-forgets-the-announcement": Defect(
        "After an outage the holder needs the cloud again before it takes a client.",
        "unserved",
        several(attribute(Announcement, "continue_from", lambda _: lambda self, former: None), _FORGETS_THE_ANNOUNCER),
    ),
    "last-announcer-waits": Defect(
        "Rule 6: The gateway to which the network still delivers serves nobody without a new announcement.",
        "unserved",
        _FORGETS_THE_ANNOUNCER,
    ),
    "dispute-lowers-the-rank": Defect(
        "A gateway takes the blame for a probe that may fail because of the other one.",
        "unhealthy",
        attribute(DataPathHealth, "find_trouble", _blames_itself),
    ),
    "dispute-begins-a-trial": Defect(
        "A fault of the standby moves the virtual IP, although clients get answers.",
        "needless_move",
        attribute(choice, "_is_starving", lambda _: lambda situation: situation.fails_probe),
    ),
    "nobody-is-tried": Defect(
        "The holder keeps the virtual IP, although its clients ask and get nothing.",
        "unserved",
        attribute(choice, "_next_trial", lambda _: lambda situation, memory: None),
    ),
    "silent-clients-do-not-ask": Defect(
        "Clients that answer no handshake initiation of a new holder begin no trial.",
        "unserved",
        attribute(DataPathHealth, "traffic", lambda _: lambda self: self._data_path.traffic()),
    ),
    "trials-never-rest": Defect(
        "The virtual IP goes round and round while the servers are down.",
        "back_and_forth",
        attribute(choice, "_next_trial", _forgets_the_trials),
    ),
    "address-never-returns": Defect(
        "A broken standby keeps the virtual IP after a short pause of the holder.",
        "unserved",
        attribute(choice, "_return_home", lambda _: lambda situation, memory: None),
    ),
    "any-answer-is-a-proof": Defect(
        "A broken holder whose probe is disputed becomes the home, because its resolver answers.",
        "unserved",
        attribute(choice, "_can_prove_itself", lambda _: lambda situation, memory: True),
    ),
}
HEALTH_MUTANTS = _OF_SHARED | _OF_BALANCED | _OF_FLOATING
MODE_OF_HEALTH = (
    dict.fromkeys(_OF_SHARED, SHARED) | dict.fromkeys(_OF_BALANCED, BALANCED) | dict.fromkeys(_OF_FLOATING, FLOATING)
)
