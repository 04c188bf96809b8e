"""Which workers a run has, and which faults hit them in what order."""

import random
from typing import NamedTuple

RELOAD = "reload"
SLOW_RELOAD = "slow reload"  # a reload during which nothing commits, so that saves are still in flight at its end
WORKER_KILL = "worker kill"
WORKER_PAUSE = "worker pause"
NODE_KILL = "node kill"
NODE_PAUSE = "node pause"
NODE_PARTITION = "node partition"  # Its workers still reach it, and go on serving until its lease expires.
KINDS = (RELOAD, SLOW_RELOAD, WORKER_KILL, WORKER_PAUSE, NODE_KILL, NODE_PAUSE, NODE_PARTITION)

NODES = ("n1", "n2", "n3")
TIMING_MS = {
    "election_timeout_min_ms": 1_000,
    "election_timeout_max_ms": 1_500,
    "lease_ttl_ms": 4_000,
    "loop_stall_max_ms": 1_500,
}
SLOW_COMMIT_S = (0.5, 0.8)  # too short to cause an election
PAUSE_S = (0.3, 3.0)  # Handles survive the shorter pauses, and end in the longer ones.
PARTITION_S = (2.0, 7.0)  # Most outlast the lease.


class Role(NamedTuple):
    """The place of one worker, which a new process fills after each reload or kill."""

    name: str
    node: str
    takes_arrivals: bool
    has_last_values: bool


ROLES = (
    Role("a", "n1", takes_arrivals=True, has_last_values=False),
    Role("b", "n1", takes_arrivals=True, has_last_values=True),
    Role("c", "n2", takes_arrivals=True, has_last_values=False),
    Role("d", "n2", takes_arrivals=False, has_last_values=True),
    Role("e", "n3", takes_arrivals=False, has_last_values=False),
)


class Fault(NamedTuple):
    """One fault of a worker, or of that worker's node. Only pauses, partitions and slow commits have a duration."""

    kind: str
    role: Role
    seconds: float = 0.0


def next_round(rng: random.Random) -> list[Fault]:
    """Return every kind of fault, in a random order.

    A release waits for a last value, and so for the saves before it. Each worker that takes arrivals therefore gets a
    slow reload, to cover releases with and without one.
    """
    faults = [Fault(SLOW_RELOAD, role, rng.uniform(*SLOW_COMMIT_S)) for role in ROLES if role.takes_arrivals]
    faults += [Fault(kind, rng.choice(ROLES)) for kind in (RELOAD, WORKER_KILL, NODE_KILL)]
    faults += [Fault(kind, rng.choice(ROLES), rng.uniform(*PAUSE_S)) for kind in (WORKER_PAUSE, NODE_PAUSE)]
    faults.append(Fault(NODE_PARTITION, rng.choice(ROLES), rng.uniform(*PARTITION_S)))
    rng.shuffle(faults)
    return faults
