"""The trials by name, in the order in which they are run, and their sizes."""

import dataclasses
from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.trials.base import Trial
from jepsen_like.bench.trials.bulk import Drain, Restart
from jepsen_like.bench.trials.fleet import Fleet
from jepsen_like.bench.trials.gateways import GatewaysTrial
from jepsen_like.bench.trials.idle import Idle
from jepsen_like.bench.trials.lost_worker import LostWorker
from jepsen_like.bench.trials.minority import Minority
from jepsen_like.bench.trials.outage import Outage
from jepsen_like.bench.trials.pauses import Pauses
from jepsen_like.bench.trials.resting_worker import RestingWorker
from jepsen_like.bench.trials.round_trips import RoundTrips
from jepsen_like.bench.trials.scale import Scale
from jepsen_like.bench.trials.soak import Soak
from jepsen_like.bench.trials.storm import Storm

TRIALS: dict[str, Trial] = {
    trial.name: trial
    for trial in (
        RoundTrips(),
        Outage(),
        Minority(),
        Storm(),
        LostWorker(),
        Pauses(),
        Idle(),
        RestingWorker(),
        Fleet(),
        Soak(),
        Scale(),
        Drain(),
        Restart(),
        GatewaysTrial(),
    )
}
QUICK: dict[str, Mapping[str, Any]] = {
    "round-trips": {"repeats": 1},
    "outage": {"kills": 3},
    "minority": {"seconds": 1.0},
    "storm": {"client_counts": (1_000,), "kills": 1},
    "lost-worker": {"client_counts": (5_000,), "kills": 1},
    "pauses": {"client_counts": (5_000,)},
    "idle": {"settle_seconds": 2.0, "seconds": 5.0},
    "worker": {"seconds": 5.0},
    "fleet": {"settle_seconds": 2.0, "seconds": 5.0},
    "soak": {"soak_seconds": 10.0},
    "scale": {
        "sessions": 20_000,
        "moved": 2_000,
        "seconds": 1.0,
        "rounds": 1,
        "snapshot_every_entries": 500,
        "due_after_ms": 5_000,
    },
    "drain": {"sessions": 20_000},
    "restart": {"sessions": 20_000},
    "gateways": {"client_counts": (250,), "settle_seconds": 2.0, "seconds": 5.0, "repeats": 1, "gate_turns": 20},
}
"""Fields of a trial that --quick sets."""


def sized(name: str, *, quick: bool, given: Mapping[str, Any]) -> Trial:
    """Return a trial with its full size, or with its quick one. Explicit sizes override those, unless they are None."""
    trial: Any = TRIALS[name]
    fields = {field.name for field in dataclasses.fields(trial)}
    chosen = {key: value for key, value in given.items() if value is not None and key in fields}
    found: Trial = dataclasses.replace(trial, **{**(QUICK.get(name, {}) if quick else {}), **chosen})
    return found
