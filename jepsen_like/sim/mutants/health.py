"""Defects in how health ranks gateways. They require `--workload gateway` and the matching mode."""

from typing import Any

from jepsen_like.sim.patching import Defect, attribute, several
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
from raftstore.node.gateway_api import Fitness


async def _answers_unchecked(self: Any) -> bool:
    """A gateway reports itself healthy based on checks that ran before it was asked."""
    return True


def _fails_the_check(original: Any) -> Any:
    """An unhealthy gateway fails the balancer's health check even if no other gateway is healthier."""
    return lambda self: original(self) or (self.trouble and self.trouble.why)


def _waits_for_the_data_path(original: Any) -> Any:
    """Sessions are neither renewed nor rebound while the data path is failing."""

    async def reconcile_all(self: Any) -> None:
        if DATA_PATH not in self._loops.last_errors:
            await original(self)

    return reconcile_all


def _counts_half_as_foreign(original: Any) -> Any:
    """A client whose installation failed keeps the gate closed until the failing data path has released it."""

    async def install(self: Any, session: Any, entry: bytes) -> None:
        try:
            await original(self, session, entry)
        finally:
            client = self._installed.clients.get(session.session_id)
            if client is not None and client.is_half_done:
                self._installed._void(client)

    return install


def _overlooks_the_probe(original: Any) -> Any:
    """A gateway that hears from its clients offers to take more even though its probe fails."""
    return lambda self: (trouble := original(self)) and trouble._replace(lowest_rank=Fitness.HEALTHY)


def _ranks_all_as_unable(original: Any) -> Any:
    """Any failed check other than a probe ranks a gateway as unable."""
    return lambda fault, is_heard: original(
        fault if fault.is_way_in else fault._replace(rank=Fitness.UNABLE), is_heard=is_heard
    )


def _excuses_all(original: Any) -> Any:
    """Every fault is treated as a fault of the inbound path."""
    return lambda fault, is_heard: original(fault._replace(is_way_in=True), is_heard=is_heard)


def _blames_itself(original: Any) -> Any:
    """A disputed probe counts as the gateway's own fault."""
    disputed = Trouble("a probe is disputed", Fitness.DOUBTFUL)
    return lambda self: original(self) or (disputed if self._data_path.is_disputed() else None)


def _forgets_the_trials(original: Any) -> Any:
    """Every trial is treated as the first of a round, with no backoff."""
    return lambda situation, memory: original(
        situation, memory._replace(home="", tried=(), rounds=choice.MoveBackoff(), guess=choice.Guess())
    )


_FORGETS_THE_ANNOUNCER = attribute(Chooser, "announcer", lambda _: lambda self: "")

_OF_SHARED: dict[str, Defect] = {
    "heard-client-excuses-all": Defect(
        "A gateway that forwards nothing keeps its clients because it receives their packets.",
        "unserved",
        attribute(Trouble, "of", _excuses_all),
    ),
    "silence-moves-again": Defect(
        "Clients that were already moved because of silence are moved again.",
        "back_and_forth",
        attribute(evidence, "has_no_answer", lambda _: lambda binding: False),
    ),
    "heard-for-ever": Defect(
        "Clients that were heard from once stay forever at a gateway whose probe fails.",
        "unserved",
        attribute(ClientEvidence, "is_heard", lambda _: lambda self: True),
    ),
    "failed-probe-keeps-the-rank": Defect(
        "A gateway whose probe fails ranks as high as the others for new clients.",
        "probe",
        attribute(DataPathHealth, "find_trouble", _overlooks_the_probe),
    ),
    "old-report-believed": Defect(
        "A gateway claims to be healthier without rerunning its checks.",
        "needless_move",
        attribute(DataPathHealth, "examine", lambda _: _answers_unchecked),
    ),
    "all-troubles-rank-alike": Defect(
        "A gateway with a failing check ranks no higher than one without a link.",
        "unserved",
        attribute(Trouble, "of", _ranks_all_as_unable),
    ),
    "sessions-wait-for-the-data-path": Defect(
        "Sessions are not renewed while the data path is failing.",
        "needless_end",
        attribute(Reconciler, "reconcile_all", _waits_for_the_data_path),
    ),
    "half-a-client-shuts-the-gate": Defect(
        "A client whose installation failed keeps the gate closed for all clients.",
        "unserved",
        attribute(Reconciler, "_install", _counts_half_as_foreign),
    ),
    "giving-up-costs-the-vote": Defect(
        "A gateway that gives up stops its node.",
        "node_failed",
        attribute(Lifecycle, "may_resign", lambda _: False),
    ),
    "resigned-for-good": Defect(
        "A gateway that has given up never requests a lease again.",
        "liveness",
        attribute(Lifecycle, "resume", lambda _: lambda self: None),
    ),
    "busy-counts-as-hung": Defect(
        "Completed changes do not count as a sign of life from the data path.",
        "unhealthy",
        attribute(DataPathHealth, "note_progress", lambda _: lambda self: None),
    ),
}
_OF_BALANCED: dict[str, Defect] = {
    "probe-outweighs-clients": Defect(
        "A failed probe moves clients away from a gateway that receives their packets.",
        "probe",
        attribute(ClientEvidence, "is_heard", lambda _: lambda self: False),
    ),
    "silence-is-unhealthy": Defect(
        "A gateway considers itself cut off, although the balancer may still be sending the responses elsewhere.",
        "unhealthy",
        attribute(Balanced, "detour_ns", lambda _: 0),
    ),
    "last-gateway-takes-nobody": Defect(
        "An unhealthy gateway fetches no clients, although no other gateway is healthier.",
        "unserved",
        attribute(
            GatewayHealth, "takes_clients", lambda original: lambda self: original(self) and self.trouble is None
        ),
    ),
    "last-gateway-fails-the-check": Defect(
        "An unhealthy gateway returns 503 to the balancer, although no other gateway is healthier.",
        "unserved",
        attribute(GatewayHealth, "why_not_serving", _fails_the_check),
    ),
}
_OF_FLOATING: dict[str, Defect] = {
    "deaf-holder-is-healthy": Defect(
        "A holder that does not measure traffic keeps the virtual IP, although no client responds.",
        "unserved",
        attribute(ClientEvidence, "why_cut_off", lambda _: lambda self: None),
    ),
    "mark-of-the-address-ignored": Defect(
        "Without traffic measurement, silence moves the virtual IP again, although no client has responded since.",
        "back_and_forth",
        attribute(ClientEvidence, "may_move", lambda _: lambda self, session: True),
    ),
    "outage-forgets-the-announcement": Defect(
        "After an outage, the holder must reach the cloud again before it accepts a client.",
        "unserved",
        several(attribute(Announcement, "continue_from", lambda _: lambda self, former: None), _FORGETS_THE_ANNOUNCER),
    ),
    "last-announcer-waits": Defect(
        "Rule 6: The gateway to which the network still delivers serves no clients until it has announced again.",
        "unserved",
        _FORGETS_THE_ANNOUNCER,
    ),
    "dispute-lowers-the-rank": Defect(
        "A gateway takes the blame for a probe failure that the other gateway may have caused.",
        "unhealthy",
        attribute(DataPathHealth, "find_trouble", _blames_itself),
    ),
    "dispute-begins-a-trial": Defect(
        "A fault of the standby moves the virtual IP, although clients get responses.",
        "needless_move",
        several(
            attribute(choice, "_is_starving", lambda _: lambda situation: situation.fails_probe),
            attribute(choice, "_calls_for_round", lambda _: lambda situation: situation.fails_probe),
        ),
    ),
    "nobody-is-tried": Defect(
        "The holder keeps the virtual IP, although its clients get no responses.",
        "unserved",
        attribute(choice, "_next_trial", lambda _: lambda situation, memory: None),
    ),
    "silent-clients-do-not-ask": Defect(
        "Clients that ignore a new holder's handshake initiations do not trigger a trial.",
        "unserved",
        attribute(DataPathHealth, "traffic", lambda _: lambda self: self._data_path.traffic()),
    ),
    "trials-never-rest": Defect(
        "The virtual IP keeps cycling through the gateways while the servers are down.",
        "back_and_forth",
        attribute(choice, "_next_trial", _forgets_the_trials),
    ),
    "address-never-returns": Defect(
        "A broken standby keeps the virtual IP after a short pause of the holder.",
        "unserved",
        attribute(choice, "_return_home", lambda _: lambda situation, memory: None),
    ),
    "any-answer-is-a-proof": Defect(
        "A broken holder with a disputed probe becomes the home gateway because its resolver responds.",
        "unserved",
        attribute(choice, "_can_prove_itself", lambda _: lambda situation, memory: True),
    ),
}
HEALTH_MUTANTS = _OF_SHARED | _OF_BALANCED | _OF_FLOATING
MODE_OF_HEALTH = (
    dict.fromkeys(_OF_SHARED, SHARED) | dict.fromkeys(_OF_BALANCED, BALANCED) | dict.fromkeys(_OF_FLOATING, FLOATING)
)
